"""The caller in the gateway's tests."""

from interbank.names import Identity, PeerKind
from nodes.rpc.access import Caller, Login

ALICE = Caller(
    Identity("payments.test", PeerKind.CLIENT, "shell"), "thumbprint", Login("alice", 1, "login-1", 2e9)
)
