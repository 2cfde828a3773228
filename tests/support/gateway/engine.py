"""What the gateway's tests share: a caller, and short ways to drive an engine and to fill a store."""

from interbank.names import Identity, PeerKind
from nodes.core.history.hash_chain import HashChain
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Caller, Principal
from nodes.storage.gateway_changes import GatewayChanges

OPERATOR = Caller(Identity("payments.test", PeerKind.OPERATOR), "thumbprint", None)
ALICE = Caller(
    Identity("payments.test", PeerKind.CLIENT, "shell"), "thumbprint", Principal("alice", 1, "session-1")
)


async def make_engine(state, record=lambda _: None, report=print):
    return PaymentEngine(state, await state.store.counters(), record=record, report=report)


async def settle(engine):
    """Return once the engine has processed every earlier event."""
    await engine.query(lambda state: state.store.counters())


async def store_decisions(store, decisions, chain=None):
    """Commit decisions with a chain entry."""
    chain = chain or HashChain(await store.chain_head())
    chain.append(decisions, 0)
    await store.commit(GatewayChanges(decisions, chain=chain.take_changes()))
