"""What the operator's changes to the registry have in common.

Each change runs as a single query of the engine, so no other change can interleave with it.
"""

from collections.abc import Awaitable, Callable

from nodes.core.users.registry import RegistryError
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites


async def query_registry[Result](
    engine: PaymentEngine, function: Callable[[GatewayState], Awaitable[Result]]
) -> Result:
    """Run a query of the engine, and raise `FailedPrecondition` in place of a `RegistryError`."""
    try:
        return await engine.query(function)
    except RegistryError as error:
        raise FailedPrecondition(str(error), reason=error.reason) from None


async def require_applicable(
    registry: LiveRegistry, started_with: str, state: GatewayState, currency: str
) -> None:
    """Raise `RegistryError` unless files that declare ``currency`` may be applied.

    ``started_with`` is the currency with which this gateway was started.
    """
    if loss := await registry.explain_loss(state):
        raise RegistryError(loss)
    if registry.currency not in ("", currency):
        raise RegistryError(
            f"the accounts are in {registry.currency}, but cluster.yaml specifies a different currency:"
            " change it back and then stop and start the cluster, or delete all data and start again"
            " (in a local cluster, with `cluster down --wipe`)"
        )
    if currency != started_with:
        raise RegistryError(
            f"the gateway was started with the currency {started_with}, but cluster.yaml specifies a"
            " different currency: stop and start the cluster, or export the deployment again"
        )


async def write_note(state: GatewayState, name: str, value: str) -> None:
    """Store a note about the registry, which the hash chain does not cover."""
    await state.store.commit(GatewayChanges(registry=RegistryWrites(notes={name: value})))
