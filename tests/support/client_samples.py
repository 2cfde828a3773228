"""Sample arguments for a client that has no connection."""

from types import SimpleNamespace
from unittest.mock import Mock

from interbank import Client
from interbank.names import Identity, PeerKind, payment_id_from_key

TLS = SimpleNamespace(identity=Identity("test", PeerKind.CLIENT))
ACCOUNTS = "alice@ICICI", "bob@HDFC"
ID = payment_id_from_key("order-1")


def client_with(*responses):
    """Return a client whose calls get these messages, or raise these errors, in turn."""
    client = Client("nowhere:1", TLS)
    client._authorized = Mock(side_effect=responses)
    return client


def last_request(client):
    """Return the last message that a client from `client_with` has sent."""
    return client._authorized.call_args.args[1]


def assert_sent(client, **fields):
    """Assert that the client's last message has at least these fields."""
    sent = last_request(client)
    expected = type(sent)(**fields)
    assert {name: getattr(sent, name) for name in fields} == {name: getattr(expected, name) for name in fields}
