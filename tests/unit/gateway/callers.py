"""The caller in the gateway's tests."""

from interbank.names import Identity, PeerKind
from nodes.rpc.context import Caller, Principal

ALICE = Caller(
    Identity("payments.test", PeerKind.CLIENT, "shell"), "thumbprint", Principal("alice", 1, "session-1")
)
