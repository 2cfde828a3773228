"""Converts the records of payouts to the messages of payout.proto."""

from collections.abc import Mapping
from typing import Any, cast

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.payouts import (
    Note,
    Payout,
    PayoutDestination,
    PayoutRun,
    PayoutState,
    downloads_of,
    end_to_end_id,
    execution_date_of,
    state_of,
)
from nodes.wire.codec import timestamp_to_proto


def _time(at_us: int) -> Timestamp | None:
    return timestamp_to_proto(at_us) if at_us else None


def _number(member: int) -> Any:
    """Return the value of a protobuf enum that has the same numbers as a record's."""
    return cast("Any", int(member))


def destination_to_proto(destination: PayoutDestination) -> pb.PayoutDestination:
    """Convert a destination."""
    return pb.PayoutDestination(
        user=destination.user,
        iban=destination.iban,
        holder=destination.holder,
        source=_number(destination.source),
        set_at=_time(destination.set_at_us),
        set_by=destination.set_by,
        bank=destination.bank,
        is_changed=destination.is_changed,
        requested_at=_time(destination.requested_at_us),
    )


def payout_to_proto(payout: Payout, name: str = "") -> pb.Payout:
    """Convert a payout. ``name`` is the merchant name or the display name of its owner."""
    return pb.Payout(
        id=payout.id,
        run_id=payout.run_id,
        account=payout.account,
        name=name,
        amount_minor=payout.amount_minor,
        iban=payout.iban,
        holder=payout.holder,
        state=_number(state_of(payout)),
        notes=[_number(note.bit_length()) for note in Note(payout.notes)],
        left_out=_number(payout.left_out),
        end_to_end_id=payout.run_id and end_to_end_id(payout.id),
        withdrawal_id=payout.withdrawal_id,
        withdrawn_at=_time(payout.withdrawn_at_us),
        sent_date=payout.sent_date,
        returned_date=payout.returned_date,
        resolution=_number(payout.resolution),
        pending_resolution=_number(payout.pending_resolution),
        resolved_at=_time(payout.resolved_at_us),
        resolved_by=payout.resolved_by,
        is_cash=payout.is_cash,
        replaces=payout.replaces,
        replaced_by=payout.replaced_by,
        is_erased=payout.is_erased,
        shortfall_minor=payout.shortfall_minor,
    )


def downloads_to_proto(run: PayoutRun) -> list[pb.PayoutDownload]:
    """Convert the downloads of a run."""
    return [pb.PayoutDownload(downloaded_at=_time(at_us), actor=actor) for at_us, actor in downloads_of(run)]


def run_to_proto(run: PayoutRun, totals: Mapping[PayoutState, tuple[int, int]]) -> pb.PayoutRun:
    """Convert a run. ``totals`` has the number of its payouts in each state, and their sum in minor units."""
    state = pb.PAYOUT_RUN_STATE_STARTED if run.started_at_us else pb.PAYOUT_RUN_STATE_PLANNED
    return pb.PayoutRun(
        id=run.id,
        bank=run.bank,
        window=run.window,
        currency=run.currency,
        state=pb.PAYOUT_RUN_STATE_SEALED if run.sealed_at_us else state,
        planned_at=_time(run.planned_at_us),
        planned_by=run.planned_by,
        started_at=_time(run.started_at_us),
        sealed_at=_time(run.sealed_at_us),
        message_id=run.message_id,
        debtor_name=run.debtor_name,
        debtor_iban=run.debtor_iban,
        pain_version=run.pain_version,
        execution_date=execution_date_of(run),
        file_digest=run.file_digest,
        downloads=downloads_to_proto(run),
        totals=[
            pb.PayoutTotal(state=_number(key), count=count, amount_minor=sum_minor)
            for key, (count, sum_minor) in sorted(totals.items())
        ],
    )
