"""Collects the records of a payment from the outbox, the nodes and the logs, for `nodes.presentation.explain`."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any

from interbank import NotFound, Outbox, OutcomeUnknown, Unavailable
from interbank.group_ids import first_leg_id
from interbank.names import split_transaction_id
from interbank.v1.bank_pb2 import TRANSACTION_STATE_PREPARED, GetTransactionsRequest
from interbank.v1.operator_pb2 import BankTrace, PaymentTrace, TracePaymentRequest
from nodes.common.errors import CommandError
from nodes.common.local_time import format_with_offset
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Kind
from nodes.core.process_names import GATEWAY
from nodes.core.validation import parse_payment_id
from nodes.presentation.explain import (
    Evidence,
    TimelineEvent,
    list_bank_errors,
    parse_microseconds,
    read_node_events,
    record_events,
)
from nodes.telemetry.archives import list_files, list_files_near, list_logs, read_lines
from orchestrator.admin.client import NO_RESPONSE, connect_gateway, query_banks
from orchestrator.admin.money.in_doubt import describe_in_doubt
from orchestrator.config.topology import ClusterConfig

_REQUESTS = {"pay", *(kind.name.lower() for kind in Kind)}
"""The actions in the audit log that request a transaction."""
_ARCHIVE_MARGIN_NS = 2 * 3600 * 10**9
"""A login precedes a request by up to an hour. The second hour is for clocks that differ."""
_Line = Mapping[str, Any]


def gather_evidence(config: ClusterConfig, name: str) -> list[Evidence]:
    """Return the evidence for a transaction ID or a payment ID.

    Several users can choose the same payment ID, so the result has one item for each initiator. Raises `NotFound`
    if there is no record, or `CommandError` if there is none and some nodes could not be queried.
    """
    logs, (payment_id, initiator) = config.folder.logs, split_transaction_id(name)
    traces: dict[str, PaymentTrace] = {}
    errors: dict[str, str] = {}
    try:
        with suppress(NotFound), connect_gateway(config) as gateway:
            found = gateway.call(TracePaymentRequest(payment_id=name)).traces
            traces = {trace.initiator: trace for trace in found}
    except Unavailable, OutcomeUnknown:
        errors[GATEWAY] = NO_RESPONSE
    statuses: dict[str, str] = {}
    if traces:
        banks = [bank for trace in traces.values() for bank in trace.banks]
        errors = {bank: error for trace in traces.values() for bank, error in list_bank_errors(trace).items()}
    else:
        key_id = parse_payment_id(payment_id)  # Unless it is part of a transaction ID, it may name a group.
        requests = [
            GetTransactionsRequest(payment_id=it)
            for it in (key_id, *(() if initiator else [first_leg_id(key_id)]))
        ]
        results, bank_errors = query_banks(
            config, lambda bank: [record for request in requests for record in bank.call(request).transactions]
        )
        banks = [BankTrace(bank=bank, transactions=transactions) for bank, transactions in results.items()]
        if not errors:
            statuses = _in_doubt_statuses(config, banks)
        errors |= bank_errors
    items = {item.user: item for item in Outbox(config.folder.outbox).items_with_id(payment_id)}
    users = {*traces, *items, *(each.key.payer for bank in banks for each in bank.transactions)}
    users = {user for user in users if initiator in ("", user)}
    if not users and errors:
        causes = "; ".join(f"{node}: {error}" for node, error in errors.items())
        raise CommandError(f"found no record of a payment {name}, but these nodes could not be queried: {causes}")
    if not users:
        raise NotFound(f"the gateway, the banks and the outbox have no record of a payment {name}")
    node_events = read_node_events(logs)
    evidence = [
        Evidence(
            item=items.get(user),
            initiator=user,
            trace=traces.get(user),
            banks=list(_records_of(user, banks)),
            errors=errors,
            in_doubt_status=statuses.get(user, ""),
            node_events=node_events,
        )
        for user in sorted(users)
    ]
    return [replace(known, requests=_find_requests(logs, payment_id, known)) for known in evidence]


def _find_requests(logs: Path, payment_id: str, evidence: Evidence) -> list[TimelineEvent]:
    if evidence.initiator == BY_GATEWAY:
        return []
    times_us = [event.at_us for event in record_events(evidence)]
    payment_id = evidence.trace.payment.payment_id if evidence.trace else payment_id
    return audit_log_events(logs, payment_id, evidence.initiator, times_us)


def _in_doubt_statuses(config: ClusterConfig, banks: Sequence[BankTrace]) -> dict[str, str]:
    """Return the gateway's status of the newest attempt that banks hold, by payer."""
    held = (each.key for bank in banks for each in bank.transactions if each.state == TRANSACTION_STATE_PREPARED)
    keys = sorted(held, key=attrgetter("epoch"))
    with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
        return {key.payer: status for key, status in zip(keys, describe_in_doubt(gateway, keys), strict=True)}
    return {}


def _records_of(payer: str, banks: Sequence[BankTrace]) -> Iterator[BankTrace]:
    for bank in banks:
        if transactions := [each for each in bank.transactions if each.key.payer == payer]:
            yield BankTrace(bank=bank.bank, transactions=transactions)


def audit_log_events(logs: Path, payment_id: str, user: str, times_us: Sequence[int]) -> list[TimelineEvent]:
    """Return a user's requests for a payment from the audit log, keeping only the first in each session.

    ``times_us`` contains the times of the payment's records at all nodes. The log archives near those times are
    searched first.
    """

    def is_request(line: _Line) -> bool:
        is_own = line.get("user", BY_OPERATOR) == user
        return is_own and line["action"] in _REQUESTS and line.get("payment_id") == payment_id

    # Each replica of the gateway has the entries of the times at which it was the leader.
    audit_logs = [log for folder in (logs, *logs.glob(f"{GATEWAY}-*")) for log in list_logs(folder, "audit.log")]
    first_requests: dict[str, _Line] = {}
    for line in sorted(_search(audit_logs, times_us, payment_id, is_request), key=itemgetter("at")):
        first_requests.setdefault(line.get("session") or line["thumbprint"], line)
    events = []
    for line in first_requests.values():
        certificate = line["certificate"].partition("/")[2] or line["certificate"]
        text = f"requested by {line.get('actor', user)} with the certificate {certificate}"
        text += f", {_describe_session(audit_logs, line)}" if "session" in line else ""
        events.append(TimelineEvent(parse_microseconds(line["at"]), GATEWAY, text))
    return events


def _describe_session(audit_logs: Sequence[Path], request: _Line) -> str:
    times_us, needle = [parse_microseconds(request["at"])], f'"session":"{request["session"]}"'
    for line in _search(audit_logs, times_us, needle, lambda line: line["action"] in ("login", "change-password")):
        return f"who logged in at {format_with_offset(datetime.fromisoformat(line['at']))} from {line['host']}"
    return "whose login is not in any audit.log on this host"


def _search(
    audit_logs: Sequence[Path], times_us: Sequence[int], needle: str, is_wanted: Callable[[_Line], bool]
) -> Iterator[_Line]:
    """Yield the wanted lines that contain ``needle``, from the current files and the archives near ``times_us``.

    If there is no such line, a clock may have been far off, and so all other archives are searched too.
    """
    times_ns, is_found = [at_us * 1000 for at_us in times_us], False
    near = [file for log in audit_logs for file in list_files_near(log, times_ns, _ARCHIVE_MARGIN_NS)]
    for files in near, sorted({file for log in audit_logs for file in list_files(log)} - set(near)):
        for text in (text for file in files for text in read_lines(file, needle.encode())):
            with suppress(ValueError):  # A full disk can tear a line.
                if is_wanted(line := json.loads(text)):
                    is_found = True
                    yield line
        if is_found:
            return
