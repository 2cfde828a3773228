"""Carries out payout runs and saves their files, for `cluster payout`."""

import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import tzinfo
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict

from interbank import ClientError, Unavailable
from interbank.csv_writer import CsvWriter, Dialect
from interbank.deadlines import deadlines
from interbank.money import format_money
from interbank.v1 import payout_pb2 as pb
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.progress import Progress
from nodes.core.closed_loop.payouts import LeftOut, Note
from nodes.presentation import payout_spreadsheet
from nodes.presentation.payouts import LEFT_OUT_TEXTS, NOTE_TEXTS, PENDING_TEXT, describe_hold
from orchestrator.admin.client import AdminClient
from orchestrator.admin.registry.users import confirm
from orchestrator.output.console import render_table

PAYOUT_TIMEOUT_S = 900.0
"""For a call in which the gateway moves the money of up to 5,000 accounts, and lets payments go first."""
_POLL_INTERVAL_S = 2.0
_SHIPMENT_TIMEOUT_S = 300.0
_ENUMS = {
    "state": pb.PayoutState,
    "left_out": pb.PayoutLeftOut,
    "resolution": pb.PayoutResolution,
    "pending_resolution": pb.PayoutResolution,
}


def count(run: pb.PayoutRun, *states: int) -> int:
    """Return how many payouts of a run are in one of the ``states``, or in any state if none is given."""
    return sum(total.count for total in run.totals if not states or total.state in states)


def list_runs(gateway: AdminClient) -> Iterator[pb.PayoutRun]:
    """Yield the payout runs, newest first."""
    for page in gateway.pages(pb.ListPayoutRunsRequest(), deadlines.slow_call_s):
        yield from page.runs


def list_payouts(gateway: AdminClient, request: pb.ListPayoutsRequest) -> Iterator[pb.Payout]:
    """Yield the payouts that ``request`` selects."""
    for page in gateway.pages(request, deadlines.slow_call_s):
        yield from page.payouts


def find_unfinished(gateway: AdminClient, bank: str, window: int) -> pb.PayoutRun | None:
    """Return a run for these accounts that has been started, and whose file nobody has received yet."""
    for run in list_runs(gateway):
        is_open = 0 < count(run, pb.PAYOUT_STATE_OPEN) == count(run) - count(run, pb.PAYOUT_STATE_LEFT_OUT)
        is_waiting = run.pain_version and is_open and not (run.downloads or run.is_executed)
        if (run.bank, run.window) == (bank, window) and (run.state == pb.PAYOUT_RUN_STATE_STARTED or is_waiting):
            return run
    return None


def finish(gateway: AdminClient, run: pb.PayoutRun, actor: str, confirmation: str = "") -> pb.PayoutRun:
    """Start or continue a run, show its progress, and return it when it is sealed. Raises `ClientError`."""
    total = count(run)
    with Progress(total=total) as progress:
        progress.update("withdrawing the money")
        thread = ThreadPoolExecutor(1)
        request = pb.StartPayoutRunRequest(run_id=run.id, actor=actor, recovery_confirmation=confirmation)
        call = thread.submit(confirm, lambda: gateway.call(request, PAYOUT_TIMEOUT_S).run)
        thread.shutdown(wait=False)
        while wait([call], _POLL_INTERVAL_S).not_done:
            with suppress(ClientError):  # The run reports the error if it lasts.
                current = gateway.call(pb.GetPayoutRunRequest(run_id=run.id)).run
                done = total - count(current, pb.PAYOUT_STATE_PLANNED)
                progress.update(f"{done:,} of {total:,} payouts are done", done)
    return call.result()


def download(gateway: AdminClient, run_id: str, actor: str) -> pb.DownloadPayoutFileResponse:
    """Download the file of a run as soon as the run is off site. Raises `ClientError` or `CommandError`."""
    deadline_s = time.monotonic() + _SHIPMENT_TIMEOUT_S
    with Progress() as progress:
        while time.monotonic() < deadline_s:
            try:
                request = pb.DownloadPayoutFileRequest(run_id=run_id, actor=actor)
                return gateway.call(request, deadlines.slow_call_s)
            except Unavailable as error:
                if error.reason != "NOT_SHIPPED":
                    raise
            progress.update("waiting for the next off-site shipment, which runs every minute")
            time.sleep(_POLL_INTERVAL_S)
    raise CommandError(
        "the off-site repository has not confirmed the run: repair what `cluster ship` reports or, if the"
        " repository cannot be reached, run `cluster ship --release-payouts`. Then run"
        f" `cluster payout download {run_id}`"
    )


def advise(file: Path | None, spreadsheet: Path, *, is_repeat: bool) -> str:
    """Return what to do with the files of a run that have just been saved."""
    action = f"Upload {file} to the bank once" if file else f"Make the transfers that are in {spreadsheet}"
    if is_repeat:
        action = f"WARNING: This is a repeated download. {action}, and only if the bank has none of its transfers"
    return f"{action}. The spreadsheet is {spreadsheet}." if file else f"{action}."


def save_spreadsheet(
    path: Path, run: pb.PayoutRun, payouts: Iterable[pb.Payout], zone: tzinfo, dialect: Dialect
) -> None:
    """Write the spreadsheet of a run to a file that only its owner can read. Raises OSError."""
    writer = CsvWriter(payout_spreadsheet.COLUMNS, dialect, with_bom=True)
    rows = payout_spreadsheet.to_rows(payouts, run.currency, zone)
    atomic_write(path, ("".join(writer.encode(rows)) + writer.finish()).encode())


def _name(enum: Any, number: int) -> str:
    """Return the name of an enum's value in lower case and without its prefix, or an empty string for 0."""
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    return str(enum.Name(number)).removeprefix(prefix).lower() if number else ""


def describe_runs(runs: Iterable[pb.PayoutRun], zone: tzinfo) -> list[str]:
    """Return the lines of a table of runs."""
    rows = [("RUN", "PLANNED", "BANK", "FOR", "STATE", "DOWNLOADS", "PAYOUTS")]
    for run in runs:
        day, subject = f"{run.planned_at.ToDatetime(zone):%Y-%m-%d}", f"window {run.window}"
        state, downloads = _name(pb.PayoutRunState, run.state), str(len(run.downloads))
        rows.append((run.id, day, run.bank, subject if run.window else "members", state, downloads, totals(run)))
    return render_table(rows)


def totals(run: pb.PayoutRun) -> str:
    """Return the number and the sum of a run's payouts in each state."""
    return ", ".join(
        f"{total.count:,} {_name(pb.PayoutState, total.state)} ({format_money(total.amount_minor, run.currency)})"
        for total in run.totals
    )


def describe_downloads(downloads: Iterable[pb.PayoutDownload], zone: tzinfo) -> list[str]:
    """Return a line for each download."""
    return [
        f"{download.actor} downloaded the file on {download.downloaded_at.ToDatetime(zone):%Y-%m-%d at %H:%M}"
        for download in downloads
    ]


def describe_payouts(
    payouts: Sequence[pb.Payout], currency: str, zone: tzinfo, *, with_ids: bool = True
) -> list[str]:
    """Return the lines of a table of payouts, with the unusual ones first and those that are left out last."""
    rows = [("PAYOUT", "ACCOUNT", "NAME", "HOLDER", "IBAN", "AMOUNT", "STATE", "NOTES")]
    for payout in sorted(payouts, key=lambda payout: (bool(payout.left_out), not payout.notes, payout.account)):
        notes = [LEFT_OUT_TEXTS[LeftOut(payout.left_out)]] if payout.left_out else []
        if payout.HasField("held_until"):
            notes = [describe_hold(payout.held_until.ToMicroseconds(), zone)]
        notes += [NOTE_TEXTS[Note(1 << number - 1)] for number in payout.notes]
        if payout.pending_resolution:
            notes.append(PENDING_TEXT)
        payee = payout.destination if payout.state == pb.PAYOUT_STATE_OWED else payout
        owner = payout.account, payout.name, payee.holder, payee.iban
        amount, state = format_money(payout.amount_minor, currency), _name(pb.PayoutState, payout.state)
        rows.append((payout.id, *owner, amount, state, ". ".join(notes)))
    return render_table(rows if with_ids else [row[1:] for row in rows])


def payout_to_json(payout: pb.Payout) -> dict[str, Any]:
    """Return the fields of a payout. A time that is not set is absent."""
    fields = MessageToDict(payout, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    fields |= {name: _name(enum, getattr(payout, name)) for name, enum in _ENUMS.items()}
    return fields | {"amount_minor": payout.amount_minor, "notes": [_name(pb.PayoutNote, n) for n in payout.notes]}


def run_to_json(run: pb.PayoutRun) -> dict[str, Any]:
    """Return the fields of a run, with its totals by state. A time that is not set is absent."""
    fields = MessageToDict(run, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    by_state = {
        _name(pb.PayoutState, total.state): {"count": total.count, "amount_minor": total.amount_minor}
        for total in run.totals
    }
    return fields | {"window": run.window, "state": _name(pb.PayoutRunState, run.state), "totals": by_state}
