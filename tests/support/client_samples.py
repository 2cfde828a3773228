"""Sample arguments for a client that has no connection."""

from types import SimpleNamespace

from interbank.names import Identity, PeerKind, payment_id_from_key

TLS = SimpleNamespace(identity=Identity("test", PeerKind.CLIENT))
ACCOUNTS = "alice@ICICI", "bob@HDFC"
ID = payment_id_from_key("order-1")
