"""The sentences with which a recovery shows its plan and its result."""

import time
from collections.abc import Collection, Iterator
from itertools import islice

from nodes.recovery.manifest import OUTBOX
from nodes.recovery.point_in_time import format_time
from nodes.recovery.roll_forward import RecoveryResult
from nodes.recovery.survey import State
from orchestrator.output.formats import pluralize

_NAMES_SHOWN = 20
_UNITS_S = {"day": 86_400, "hour": 3600, "minute": 60}


def describe_end(result: RecoveryResult) -> Iterator[str]:
    """Yield the time and the age of the last record, if the gateway's history was recovered."""
    if result.ends_at_us:
        age_s = max(0, int(time.time()) - result.ends_at_us // 1_000_000)
        unit = next((unit for unit, unit_s in _UNITS_S.items() if age_s >= 2 * unit_s), "second")
        age = pluralize(age_s // _UNITS_S.get(unit, 1), unit)
        yield f"The history ends at {format_time(result.ends_at_us)}, {age} ago."
    elif result.gateway:
        yield "None of the gateway's own records has survived."


def describe_plan(plan: RecoveryResult) -> Iterator[str]:
    """Yield the part of the plan that follows the databases. It ends with the age, which nobody may overlook."""
    if history := plan.gateway:
        for bank in sorted({*history.rescued, *history.dropped}):
            rescued, dropped = pluralize(history.rescued.get(bank, 0), "transaction"), history.dropped.get(bank, 0)
            yield f"The ledger of {bank} adds {rescued}, and contains {dropped:,} that cannot be completed."
    if back := plan.step_back:
        yield f"Going back discards {pluralize(back.payments, 'payment')}, and all other later transactions."
        if back.locked:
            yield f"It locks these users, whose access was withdrawn later: {_first_names(back.locked)}."
        if back.removed:
            yield f"It removes these users, who were added later: {_first_names(back.removed)}."
    if plan.operators:
        yield f"Check that you know all of these operators: {', '.join(plan.operators)}."
    yield from (f"warning: {loss}" for loss in plan.losses)
    yield from describe_end(plan)


def summarize(result: RecoveryResult, *, dry_run: bool, is_rehearsal: bool) -> Iterator[str]:
    """Yield what was recovered."""
    names, history = ", ".join(result.recovered), pluralize(result.decisions, "transaction")
    audit = "a full audit" if result.is_full_audit else "an audit of the records after the backup"
    if is_rehearsal:
        yield f"The rehearsal recovered {history} and passed {audit} in {result.duration_s:,.1f} s."
        if not result.backup:
            yield "warning: no backup was tested: take one, or pass the directory of your backups with --backup"
    elif not names:
        yield f"There is nothing to recover here: the databases are current, and passed {audit}."
    else:
        verb = "Nothing was changed. This command would recover" if dry_run else "Recovered"
        yield f"{verb} {names}: the history contains {history}, and passed {audit}."
    yield from describe_end(result)


def describe_next_steps(result: RecoveryResult, *, is_deployed: bool) -> Iterator[str]:
    """Yield what the operator must know and do after a recovery."""
    steps = result.databases
    yield from _describe_history(result)
    if result.dropped_file:
        yield f"{result.dropped_file} lists the {pluralize(result.dropped_postings, 'dropped posting')}."
    for bank, rolled in result.banks.items():
        yield from rolled.next_steps(bank)
    if OUTBOX in result.recovered:
        yield "The shell's outbox comes from the backup, without the payments that were still waiting in it."
    yield from (
        f"The previous data of {name} is in {step.previous}." for name, step in steps.items() if step.previous
    )
    if result.step_back:
        command = "repeat this job without --to" if is_deployed else "run `cluster recover`"
        yield f"To undo this step, {command} before the gateway starts."
    if result.recovered or result.remote_rebuilds:
        yield "Next: start the gateway." if is_deployed else "Next: `cluster up`."
    rebuild = "its recovery job" if is_deployed else "`./start --recover` on its host"
    for bank, step in steps.items():
        if bank in result.remote_rebuilds:
            yield f"Then stop {bank}, run {rebuild}, and start the bank again. It is refused until then."
        elif step.state is State.UNREACHABLE:
            yield f"{bank} was not examined. If the gateway refuses that bank, `cluster status` says what to do."


def _describe_history(result: RecoveryResult) -> Iterator[str]:
    if result.gateway or result.step_back:
        yield "All users must log in again. Replace any unused activation links with `cluster user invite`."
    if (back := result.step_back) and back.locked:
        yield from (f"locked: {user} ({cause})" for user, cause in back.locked.items())
        yield (
            "For each locked user, repeat any freeze or change of role, replace a changed password with `cluster"
            " user invite` or `cluster user passwd`, and run `cluster user enable`."
        )
    if not (history := result.gateway):
        return
    yield "If you revoked any access after that time, revoke it again, and any certificate before the start."
    if history.losses:
        yield "Tell the banks and merchants that time. A later payment of which no record survives is not listed."
    if history.committed:
        yield f"The banks' ledgers have added {pluralize(history.committed, 'later transaction')}."
    if names := history.without_password:
        yield f"The current passwords of {_first_names(names)} are lost: send links from `cluster user invite`."
    yield from (f"cancelled, although it may have been acknowledged: {payment}" for payment in history.cancelled)
    yield from (f"unknown: {payment}" for payment in history.unknown)
    if history.unknown:
        yield "Unknown payments stay in doubt: start the cluster, then run `cluster indoubt ls` and `resolve`."
    for number, is_settled in history.windows.items():
        yield (
            f"Window {number} now replaces the lost windows that had been settled."
            if is_settled
            else f"Window {number} has a settlement in doubt: resolve it, and then settle the window again."
        )


def _first_names(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(islice(names, _NAMES_SHOWN)) + more
