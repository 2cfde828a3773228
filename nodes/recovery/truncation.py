"""Records that a recovery may have lost outcomes, so that every webhook endpoint is told of it."""

from nodes.core.users.webhooks import Truncation
from nodes.storage.gateway_tables import save_truncations
from nodes.storage.interface import GatewayStore


async def record_truncation(
    store: GatewayStore, source: GatewayStore, recovered_at_us: int, ends_at_us: int, *, has_lost_log: bool = False
) -> None:
    """Record in ``store`` that its history is complete only up to ``ends_at_us``.

    ``source`` is the database from which ``store`` has its webhook endpoints, and may be ``store`` itself. Its
    truncations are kept, because the endpoints count them. Call this after the recovery has written its last
    decision, because the decisions of later epochs get new event IDs.
    """
    earlier = await source.tables.truncations()
    if earlier and earlier[-1].recovered_at_us == recovered_at_us:  # One recovery rolls forward, and goes back.
        first = earlier.pop()
        ends_at_us, has_lost_log = min(ends_at_us, first.ends_at_us), has_lost_log or first.has_lost_log
    epoch = (await store.tables.position()).epoch
    newest = Truncation(len(earlier) + 1, epoch, recovered_at_us, ends_at_us, has_lost_log)
    await store.commit(save_truncations([*earlier, newest]))
