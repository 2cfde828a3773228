"""Wrong clocks."""

from nodes.core.mandates import charge_of
from tests.simulation.simulator.clocks import DAY_US, HOUR_US
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.scripts.cluster import CAROL, Cluster, catches


def _order_everything(cluster: Cluster) -> None:
    cluster.operate(Gateway.expire)
    cluster.complete(cluster.payment())
    cluster.complete(cluster.payment_request())


@catches(
    "starts transactions whatever the clocks say",
    "starts a request with a wrong clock",
    "notices a jump only at the next comparison",
    "believes a jump that no bank has made",
    "dates a batch by a clock that has jumped",
    is_mixed=True,
    has_checkout=True,
    has_wrong_clocks=True,
)
def a_jump_of_the_gateways_clock_starts_nothing_and_misdates_nothing(cluster: Cluster) -> None:
    grant = cluster.grant_mandate()
    cluster.commit(cluster.authorization())
    cluster.commit(cluster.payment_request())
    cluster.prepare(cluster.payment())
    cluster.world.clocks.set(GATEWAY, 40 * DAY_US)
    _order_everything(cluster)
    cluster.world.clocks.compare()
    _order_everything(cluster)
    cluster.complete(charge_of(grant, cluster.new_id(), 10, cluster.now_us))


@catches(
    "trusts its clock before it has heard a bank",
    "lets any bank confirm its clock",
    "looks for expiries with an unconfirmed clock",
    is_mixed=True,
    has_checkout=True,
    has_wrong_clocks=True,
)
def a_gateway_that_starts_with_a_wrong_clock_expires_nothing(cluster: Cluster) -> None:
    cluster.commit(cluster.authorization())
    cluster.commit(cluster.payment_request())
    cluster.world.clocks.set(GATEWAY, 40 * DAY_US)
    cluster.kill(GATEWAY)
    cluster.world.start(GATEWAY)
    cluster.deliver_in_order("open")
    for opening in cluster.intercept("receive_opening"):
        cluster.deliver([opening])
        cluster.operate(Gateway.expire)
        cluster.complete(cluster.payment(payee=("bob", "HDFC")))


@catches(
    "starts transactions with a bank whose clock is wrong",
    "stops everything for the clock of one bank",
    "dates a bank's records by a clock that the gateway contradicts",
    has_wrong_clocks=True,
)
def a_bank_with_a_wrong_clock_loses_only_its_own_payments(cluster: Cluster) -> None:
    cluster.world.advance_clock(2 * HOUR_US // 1000)
    cluster.request(cluster.payment(payee=CAROL))
    cluster.world.clocks.set("SBI", -HOUR_US)
    cluster.restart("SBI")
    cluster.deliver_all()
    cluster.world.clocks.compare()
    cluster.complete(cluster.payment(payee=CAROL))
    cluster.commit(cluster.payment())


@catches("never accepts a jump", has_wrong_clocks=True)
def a_laptop_that_wakes_from_sleep_keeps_working(cluster: Cluster) -> None:
    world = cluster.world
    world.clocks.slept_us += 8 * HOUR_US
    world.advance_clock(8 * HOUR_US // 1000)
    world.clocks.compare()
    cluster.complete(payment := cluster.payment())
    require(payment.key in world.observer.decided, "I33 clocks that jump together are trusted", payment)
