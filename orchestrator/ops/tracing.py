"""Collects everything known about a payment: from the outbox, gateway, banks, logs and supervisor."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Any

from interbank import NotFound, OutcomeUnknown, Unavailable
from interbank.v1 import bank_pb2
from interbank.v1 import operator_pb2 as pb
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.ops.admin_client import NO_RESPONSE, connect_gateway, query_banks
from orchestrator.ops.audit import read_outbox
from orchestrator.ops.explain import Asking, Evidence
from orchestrator.ops.logs import LogFilter, LogLine, read_last
from orchestrator.output.errors import CommandError

_LINES_MAX = 1000
_EVENTS_MAX = 10_000
_ASKINGS_EACH_END = 10
_IN_DOUBT = bank_pb2.TRANSACTION_STATE_PREPARED
_OF_BANKS = re.compile(r'"event": ?"(bank_unavailable|bank_connected|started)"')


def gather_evidence(config: ClusterConfig, payment_id: str) -> list[Evidence]:
    """Return what is known about a payment id, separately for each user who used it.

    Raises `CommandError` if nobody who answers knows it.
    """
    folder = config.folder
    traces, silent = _ask_gateway(config, payment_id)
    judged: dict[str, str] = {}
    if silent or not traces:
        known, more = query_banks(config, lambda bank: bank.transactions(payment_id))
        banks = [pb.BankTrace(bank=name, transactions=found) for name, found in known.items()]
        if not silent:
            judged = _ask_for_judgement(config, banks)
        silent |= more
    else:
        banks = [bank for trace in traces for bank in trace.banks]
        silent = {bank.bank: bank.error for bank in banks if bank.error}
    sent = [item for item in read_outbox(folder.outbox) if item.request.payment_id == payment_id]
    items = {item.user: item for item in sent}
    lines = read_last(
        folder.logs, ["shell", "gateway", *config.banks], LogFilter(payment_id=payment_id), _LINES_MAX
    )
    events = [
        *read_last(folder.logs, ["supervisor"], LogFilter(), _EVENTS_MAX),
        *read_last(folder.logs, ["gateway"], LogFilter(pattern=_OF_BANKS), _EVENTS_MAX),
    ]
    askings = read_askings(folder.logs, payment_id)
    by_payer = {trace.payment.payer_account.partition("@")[0]: trace for trace in traces}
    payers = {known.key.payer for bank in banks for known in bank.transactions}
    users = {*by_payer, *items, *payers}
    if not users:
        raise CommandError(_describe_unknown(payment_id, silent))
    return [
        Evidence(
            payment_id,
            items.get(user),
            by_payer.get(user),
            _of_payer(banks, user),
            silent,
            leave_out_others(lines, user),
            events,
            judged.get(user, ""),
            [asking for asking in askings if asking.user == user],
        )
        for user in sorted(users)
    ]


def read_askings(logs: Path, payment_id: str) -> list[Asking]:
    """Return each user's first and last ten requests for a payment, from all files of the gateway's audit log."""
    files = sorted(logs.glob("audit.log*"), key=lambda path: path.stat().st_mtime)
    asked = defaultdict[str, list[Mapping[str, Any]]](list)
    counts = Counter[str]()
    for path in files:
        for fields in _find_lines(path, payment_id):
            if fields.get("action") == "pay":
                of_user = asked[fields["user"]]
                of_user.append(fields)
                counts[fields["user"]] += 1
                # Anybody who knows the id can repeat a request under it a million times.
                del of_user[_ASKINGS_EACH_END:-_ASKINGS_EACH_END]
    find_beginning = cache(partial(_find_beginning, files))
    return [
        Asking(
            fields["at"],
            user,
            fields["certificate"].partition("/")[2],
            *find_beginning(fields["login"]),
            left_out=counts[user] - len(of_user) if number == _ASKINGS_EACH_END else 0,
        )
        for user, of_user in asked.items()
        for number, fields in enumerate(of_user)
    ]


def _find_beginning(files: Sequence[Path], login: str) -> tuple[str, str]:
    """Return when and from which host a user logged in; both empty if no file has it."""
    for path in files:
        for fields in _find_lines(path, f'"login":"{login}"'):
            if fields["action"] in ("login", "change-password"):
                return fields["at"], fields["host"]
    return "", ""


def _find_lines(path: Path, words: str) -> Iterator[Mapping[str, Any]]:
    """Yield the parsed lines that contain these words, without scanning the millions of others line by line."""
    if not path.stat().st_size:
        return
    with path.open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as text:
        ends = 0
        while (at := text.find(words.encode(), ends)) >= 0:
            ends = text.find(b"\n", at)
            if ends < 0:
                return  # torn, or still being written
            with suppress(ValueError):  # torn when the disk was full
                yield json.loads(text[text.rfind(b"\n", 0, at) + 1 : ends])


def _describe_unknown(payment_id: str, silent: Mapping[str, str]) -> str:
    if not silent:
        return f"the gateway, the banks and the outbox have no record of a payment {payment_id}"
    away = "; ".join(f"{name}: {why}" for name, why in silent.items())
    return f"no record of a payment {payment_id} was found, but these could not be asked: {away}"


def _ask_gateway(config: ClusterConfig, payment_id: str) -> tuple[list[pb.PaymentTrace], dict[str, str]]:
    """Return the gateway's traces, and the reason if it could not be asked."""
    try:
        with connect_gateway(config) as gateway:
            return list(gateway.show_payment(payment_id).traces), {}
    except NotFound:
        return [], {}
    except (Unavailable, OutcomeUnknown):
        return [], {"gateway": NO_RESPONSE}


def _ask_for_judgement(config: ClusterConfig, banks: Sequence[pb.BankTrace]) -> dict[str, str]:
    """Return the gateway's answer for each payer about the latest try that banks hold."""
    known = [known for bank in banks for known in bank.transactions]
    held = sorted((each.key for each in known if each.state == _IN_DOUBT), key=lambda key: key.epoch)
    if not held:
        return {}
    try:
        with connect_gateway(config) as gateway:
            said = gateway.describe_in_doubt(held)
    except (Unavailable, OutcomeUnknown):
        return {}
    return {key.payer: each for key, each in zip(held, said, strict=True)}


def leave_out_others(lines: Sequence[LogLine], payer: str) -> list[LogLine]:
    """Return the lines without those of requests in which another user paid under the same id."""
    of_others = {
        line.fields.get("request_id")
        for line in lines
        if str(line.fields.get("payer_account", payer)).partition("@")[0] != payer
    }
    return [line for line in lines if line.fields.get("request_id", "") not in of_others]


def _of_payer(banks: list[pb.BankTrace], payer: str) -> list[pb.BankTrace]:
    """Return only the transactions of one payer, since others may have used the same id."""
    own = [(bank.bank, [known for known in bank.transactions if known.key.payer == payer]) for bank in banks]
    return [pb.BankTrace(bank=name, transactions=known) for name, known in own if known]
