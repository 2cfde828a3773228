"""Writes each kind of file at any size, and reads it in a new process, as its command or its page does."""

import io
import json
import os
import time
import zipfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import chain
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import openpyxl

from interbank import InvalidFile, read_payment_file
from interbank.file_reader import FILE_PAYMENTS_MAX
from nodes.bank_statements.upload import read_upload
from nodes.common.errors import CommandError, ConfigError
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from nodes.core.list_limits import COMMAND_ROWS_MAX, FUNDING_ROWS_MAX, LEAVERS_MAX, MEMBERS_MAX
from nodes.core.models import Kind
from nodes.spreadsheets.command_files import open_list
from nodes.spreadsheets.funding_file import read_funding_file
from nodes.spreadsheets.leavers_file import read_leavers
from nodes.spreadsheets.members_file import read_members
from orchestrator.config.cluster_yaml import CONFIG_BYTES_MAX, load_config
from orchestrator.config.users_json import USERS_MAX, parse_users, read_users_file
from tests.benchmarks.limits.statements import write_statement
from tests.benchmarks.slices import peak_rss_mb
from tests.support import camt
from tests.support.payment_files import pain001_file

Write = Callable[[Path, int], None]
"""Writes a file with so many of the things that its limit counts."""
_SHEET = "xl/worksheets/sheet1.xml"


class Case(NamedTuple):
    """A kind of file. ``read`` raises its refusal, or returns how many things the file has, if it counts them."""

    limit: int
    unit: str
    write: Write
    read: Callable[[Path], int | None]


class Cost(NamedTuple):
    """What reading a file took. ``refusal`` is empty if the file was read."""

    cpu_s: float
    extra_mb: float
    refusal: str


def _text(lines: Callable[[int], Iterable[str]]) -> Write:
    def write(path: Path, count: int) -> None:
        with path.open("w", encoding="utf-8") as file:
            file.writelines(lines(count))

    return write


def _list(header: str, row: str) -> Write:
    return _text(lambda count: chain([f"{header}\n"], (f"{row.format(number)}\n" for number in range(count))))


def _short_statement(count: int) -> Iterator[str]:
    """Yield entries so short that ten times their limit is within the limit on the size."""
    head, tail = camt.document(camt.statement("ENTRIES")).decode().split("ENTRIES")
    return chain([head], (camt.entry() for _ in range(count)), [tail])


def _pain001(count: int) -> Iterator[str]:
    head, transfer = pain001_file("M", "alice@HDFC", [("bob@SBI", "1.00")]).decode().split("\n")
    transfer, mark, tail = transfer.partition("</PmtInf>")
    yield head.replace("<NbOfTxs>1<", f"<NbOfTxs>{count}<")
    yield from (f"\n{transfer.replace('>E0<', f'>E{number}<')}" for number in range(count))
    yield mark + tail


def _users(count: int) -> Iterator[str]:
    user = json.dumps({"name": "NAME", "role": "customer", "password_hash": None, "accounts": {"UNI": "1.00"}})
    yield '{"users": ['
    yield from (f"{',' if number else ''}\n{user.replace('NAME', f'm{number}')}" for number in range(count))
    yield "]}"


def _config(size_bytes: int) -> Iterator[str]:
    head = "gateway: {address: localhost:1}\nbanks: {UNI: {address: localhost:2}}\nclients:\n"
    count = max(size_bytes - len(head), 0) // len("- till-12345678\n")
    return chain([head], (f"- till-{number:08}\n" for number in range(count)))


def _write_workbook(path: Path, count: int) -> None:
    """Replace the sheet of an empty workbook, because a library needs minutes for so many rows."""
    openpyxl.Workbook().save(empty := io.BytesIO())
    text = '<c t="inlineStr"><is><t>{}</t></is></c>'.format
    with zipfile.ZipFile(empty) as source, zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as target:
        for name in {*source.namelist()} - {_SHEET}:
            target.writestr(name, source.read(name))
        with io.TextIOWrapper(target.open(_SHEET, "w"), "utf-8") as sheet:
            sheet.write('<worksheet xmlns="http://schemas.openxmlformats.org/spreadsheetml/2006/main"><sheetData>')
            sheet.write(f"<row>{text('account')}{text('amount')}</row>")
            sheet.writelines(f"<row>{text(f'm{number}@UNI')}<c><v>12.5</v></c></row>" for number in range(count))
            sheet.write("</sheetData></worksheet>")


def _read_statement(path: Path) -> int:
    return len(read_upload([(path.name, path)]).entries)


def _read_deposits(rows_max: int, path: Path) -> int:
    with open_list(path) as content:
        return len(read_funding_file(content, Kind.DEPOSIT, "EUR", "why", rows_max=rows_max).rows)


def _read_members(rows_max: int, path: Path) -> int:
    with open_list(path) as content:
        return len(read_members(content, "EUR", has_mail=True, rows_max=rows_max).rows)


def _read_leavers(path: Path) -> int:
    with open_list(path) as content:
        return len(read_leavers(content)[0])


def _read_payments(key: str, path: Path) -> int:
    return len(read_payment_file(path, key, "INR").instructions)


def _read_config(path: Path) -> None:
    load_config(path)


_DEPOSITS = _list("account,amount,id", "m{0}@UNI,12.50,D{0}")
_MEMBERS = _list("name,bank,display_name,email", "m{0},UNI,Erika Muster,m{0}@campus.example")
_PAYMENTS = _list(
    "payer,payee,amount,memo,end_to_end_id", "alice@HDFC,m{0}@SBI,12.50,Salary for January 2027,E{0}"
)
CASES = {
    "Bank statement": Case(ENTRIES_MAX, "entries", _text(write_statement), _read_statement),
    "Bank statement with bare entries": Case(ENTRIES_MAX, "entries", _text(_short_statement), _read_statement),
    "Payments as pain.001": Case(FILE_PAYMENTS_MAX, "payments", _text(_pain001), partial(_read_payments, "")),
    "Payments as CSV": Case(FILE_PAYMENTS_MAX, "payments", _PAYMENTS, partial(_read_payments, "key")),
    "Deposits in the console": Case(
        FUNDING_ROWS_MAX, "rows", _DEPOSITS, partial(_read_deposits, FUNDING_ROWS_MAX)
    ),
    "Deposits by command": Case(COMMAND_ROWS_MAX, "rows", _DEPOSITS, partial(_read_deposits, COMMAND_ROWS_MAX)),
    "Deposits by command, as a workbook": Case(
        COMMAND_ROWS_MAX, "rows", _write_workbook, partial(_read_deposits, COMMAND_ROWS_MAX)
    ),
    "Members in the console": Case(MEMBERS_MAX, "rows", _MEMBERS, partial(_read_members, MEMBERS_MAX)),
    "Members by command": Case(COMMAND_ROWS_MAX, "rows", _MEMBERS, partial(_read_members, COMMAND_ROWS_MAX)),
    "Leavers": Case(LEAVERS_MAX, "rows", _list("name,iban,holder", f"m{{0}},{camt.IBAN},Erika"), _read_leavers),
    "users.json": Case(
        USERS_MAX, "users", _text(_users), lambda path: len(parse_users(read_users_file(path), "EUR"))
    ),
    "cluster.yaml": Case(CONFIG_BYTES_MAX, "bytes", _text(_config), _read_config),
}


def measure_reading(name: str, count: int, folder: Path) -> Cost:
    """Write the file of a case with ``count`` things, and read it in a process of its own."""
    CASES[name].write(path := folder / "file", count)
    try:
        with ProcessPoolExecutor(1, get_context("spawn")) as process:
            return process.submit(_read, name, path, count).result()
    finally:
        path.unlink()


def _read(name: str, path: Path, count: int) -> Cost:
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak to the present size.
    initial_mb, started_s, refusal = peak_rss_mb(os.getpid()), time.process_time(), ""
    try:
        assert CASES[name].read(path) in (count, None), f"{name}: some of the file was not read"
    except (ValueError, InvalidFile, CommandError, ConfigError) as error:
        refusal = str(error)
    return Cost(time.process_time() - started_s, peak_rss_mb(os.getpid()) - initial_mb, refusal)
