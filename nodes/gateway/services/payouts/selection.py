"""Validates a request to resolve payouts, and finds the payouts that it refers to."""

from collections.abc import Mapping
from typing import NamedTuple

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutRun
from nodes.core.funding.sepa import PAYOUTS_PER_RUN_MAX
from nodes.gateway.batch import ReadState
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.services.proposals.action import current_approval
from nodes.rpc.errors import FailedPrecondition, NotFound

PAYOUTS_MAX = PAYOUTS_PER_RUN_MAX


class Selection(NamedTuple):
    """The payouts of a request, including those that it has already resolved, and their runs by ID."""

    resolution: PayoutResolution
    payouts: list[Payout]
    runs: dict[str, PayoutRun]

    @property
    def left(self) -> list[Payout]:
        """The payouts that are not resolved yet. Those with a withdrawal come first, as they may fill a wallet."""
        left = [payout for payout in self.payouts if not rules.is_resolved(payout, self.resolution)]
        return sorted(left, key=lambda payout: not payout.withdrawal_id)

    @property
    def has_begun(self) -> bool:
        """Whether the request may have been interrupted."""
        return any(
            rules.is_resolved(payout, self.resolution) or payout.pending_resolution is self.resolution
            for payout in self.payouts
        )

    def find_obstacle(self, payout: Payout) -> str:
        """See `nodes.core.closed_loop.payout_resolutions.find_obstacle`."""
        return rules.find_obstacle(payout, self.runs.get(payout.run_id), self.resolution)

    def require_possible(self) -> None:
        """Raise `FailedPrecondition` if a payout has an obstacle, unless the request may have been interrupted."""
        problems = {payout: text for payout in self.left if (text := self.find_obstacle(payout))}
        if problems and not self.has_begun:
            raise FailedPrecondition(explain_problems(problems))


def explain_problems(problems: Mapping[Payout, str]) -> str:
    """Return one sentence about the payouts that cannot be resolved, from the reason for each."""
    payout, text = next(iter(problems.items()))
    others = f" ({len(problems) - 1:,} more cannot be resolved either)" if len(problems) > 1 else ""
    return f"the payout {payout.id} of {payout.account} cannot be resolved, because {text}{others}"


def check_loss_is_stated(request: pb.ResolvePayoutsRequest) -> None:
    """Raise `InvalidArgument` if a request accepts any loss. A stored proposal's premises fix its amounts."""
    is_allowed = not request.accept_loss or current_approval.get() is not None
    check_field("accept_loss", is_allowed, "must be false: state the amount of the loss in loss_minor")


async def select_payouts(request: pb.ResolvePayoutsRequest, state: ReadState) -> Selection:
    """Validate a request, and return what it refers to. Raises `InvalidArgument` or `NotFound`."""
    resolution, reader = _parse(request), state.store.tables.payouts
    if request.run_id:
        payouts = rules.select_of_run(await reader.of_run(request.run_id), resolution)
    else:
        ids = dict.fromkeys(request.payout_ids)
        found = await reader.load_many(ids)
        if len(found) < len(ids):
            raise NotFound("one of these payouts does not exist: list the payouts again")
        payouts = [found[payout_id] for payout_id in ids]
    runs = {}
    for run_id in {request.run_id, *request.undownloaded_run_ids, *(it.run_id for it in payouts)} - {""}:
        if (run := await reader.load_run(run_id)) is None:
            raise NotFound("there is no payout run with this ID")
        runs[run_id] = run
    return Selection(resolution, payouts, runs)


def _parse(request: pb.ResolvePayoutsRequest) -> PayoutResolution:
    names = "PUT_BACK, PAID_BY_HAND, BANK_PAID or BANK_DID_NOT_PAY"
    check_field("resolution", int(request.resolution) in rules.APPLIES_TO, f"must be {names}")
    resolution = PayoutResolution(request.resolution)
    is_by_hand = resolution is PayoutResolution.PAID_BY_HAND
    check_field("is_cash", is_by_hand or not request.is_cash, "must be false unless they were paid by hand")
    is_either = bool(request.payout_ids) != bool(request.run_id)
    check_field("payout_ids", is_either, "must be given if there is no run, and only then")
    ids = {*request.payout_ids, *({request.run_id, *request.undownloaded_run_ids} - {""})}
    check_field("payout_ids", len(ids) <= PAYOUTS_MAX, f"must be at most {PAYOUTS_MAX:,}")
    check_field("loss_minor", request.loss_minor >= 0, "must not be negative")
    is_few = len(request.unrelated_debit_ids) <= PAYOUTS_MAX
    check_field("unrelated_debit_ids", is_few, f"must be at most {PAYOUTS_MAX:,}")
    parse_reason(request.reason)
    if not all(text.isascii() and text.isprintable() for text in ids):
        raise NotFound("there is no payout or run with such an ID")
    return resolution
