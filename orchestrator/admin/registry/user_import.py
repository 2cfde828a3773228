"""Adds customers from a CSV file, and writes their activation links to another CSV file.

The links file is also the import's write-ahead log. Before a user is added, the user's row is saved with an
idempotency key in place of the link. A repeated import therefore knows what to do with each user:

    row in the links file   user in the registry   action
    ----------------------  ---------------------  ---------------------------------------------------
    none                    no                     add the user
    none                    yes                    skip the user, whose link may already have been sent
    an idempotency key      either                 repeat the request, which returns a new link
    a link                  yes                    keep the link
    a link                  no                     report an error: the file is from another cluster

A member who differs from their row in the links file, or from the existing user, is an error. The import cannot
tell a correction from another person, and does not know whether the link was already sent to the old address.

An existing member receives the email address or member number that they lack, unless it was erased or they have
left.

Expired links are renewed only on request, because a row may describe a namesake of the existing user. A renewal
is logged in the same way as an addition.
"""

import csv
import io
import re
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from uuid import uuid4

from interbank.errors import FailedPrecondition, IdempotencyConflict
from interbank.money import parse_amount
from interbank.names import fold_bank, normalize_user
from interbank.sanitize import escape_formula, quote
from interbank.spreadsheets import Header, fold_column_name
from interbank.v1 import admin_pb2
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.users.display_names import parse_contact, parse_display_name
from nodes.presentation.users import INVITED, LINK_EXPIRED, describe_status
from nodes.spreadsheets.csv_files import IGNORE_ADVICE, read_csv, refuse_split_amount
from orchestrator.admin.client import AdminClient, query_banks
from orchestrator.admin.registry.users import confirm, describe_link, list_users
from orchestrator.config.topology import ClusterConfig

_PENDING = "pending:"
_LINK_COLUMNS = ["name", "link", "expires_at"]
_MEMBER_COLUMNS = "name", "bank", "opening_balance"
"""The columns that are not copied to the links file."""
_CONTACT_COLUMNS = "email", "member_number"
"""The columns whose cells form the member's contact, joined by `_CONTACT_SEPARATOR`."""
_CONTACT_SEPARATOR = ", "
_SAVES_MAX = 20
"""How often the links file is rewritten during an import."""


@dataclass(frozen=True)
class _Member:
    line: int
    bank: str
    opening_minor: int
    other_cells: Mapping[str, str]
    display_name: str
    contact: str


@dataclass
class ImportReport:
    """The names of the users in the file, grouped by outcome. ``refused`` contains error messages instead."""

    added: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    """The users whose links an earlier run has written to the links file."""
    skipped: list[str] = field(default_factory=list)
    """The users who already existed, and have no link in the links file."""
    renewed: list[str] = field(default_factory=list)
    expired: list[str] = field(default_factory=list)
    """The users who have no credential, and whose expired links were not renewed."""
    updated: list[str] = field(default_factory=list)
    """The existing users who received a contact. Each is also in one of the lists above."""
    refused: list[str] = field(default_factory=list)


class UserImport:
    """One run of an import. The caller must ensure that no other run uses the same links file.

    The constructor validates both files against the registry, and changes nothing. It raises `CommandError` with
    all the errors that it finds.
    """

    def __init__(
        self,
        config: ClusterConfig,
        gateway: AdminClient,
        source: Path,
        links: Path,
        encoding: str,
        ignored_columns: Collection[str],
    ) -> None:
        self._config, self._gateway, self._source, self._links = config, gateway, source, links
        self._rows = _read_links(links)
        self._users = {user.name: user for user in list_users(config)}
        self._expired = {name for name, user in self._users.items() if describe_status(user) == LINK_EXPIRED}
        has_ledger, _ = query_banks(config, lambda bank: bank.status().bank.HasField("own_ledger"))
        self._own_ledgers = {name for name, bank in config.banks.items() if bank.ledger or has_ledger.get(name)}
        balances = [
            balance
            for bank in has_ledger.keys() - self._own_ledgers
            for balance in gateway.list_accounts(bank=bank).accounts
        ]
        self._account_owners = {balance.account.partition("@")[0] for balance in balances}
        self._closed = {balance.account for balance in balances if balance.status == ACCOUNT_STATUS_CLOSED}
        self._members: dict[str, _Member] = {}
        self._separator, rows = read_csv(source, encoding)
        if errors := [f"{source}, line {line}: {error}" for line, error in self._parse(rows, ignored_columns)]:
            raise CommandError("\n".join(["no user was added, because the file has errors:", *errors]))

    def _parse(self, rows: list[tuple[int, list[str]]], ignored: Collection[str]) -> Iterator[tuple[int, str]]:
        """Collect the members, and yield the line number and the message of each error."""
        line, titles = rows[0] if rows else (1, [])
        try:
            advice = f"{IGNORE_ADVICE}, which only copies the column to the links file"
            optional = "opening_balance", "display_name", *_CONTACT_COLUMNS
            header = Header(titles, ("name", "bank"), optional, ignored, advice)
            for title in header.ignored:
                if fold_column_name(title) in map(fold_column_name, _LINK_COLUMNS):
                    raise ValueError(f"the links file has its own column {quote(title)}: rename it or remove it")
        except ValueError as error:
            yield line, str(error)
            return
        first_lines: dict[str, int] = {}
        for line, cells in rows[1:]:
            try:
                values = header.match(cells, self._separator)
                refuse_split_amount(header, cells, self._separator, "opening_balance")
                filled = zip(header.columns, titles, cells, strict=True)
                others = {title: cell for column, title, cell in filled if title and column not in _MEMBER_COLUMNS}
                name = normalize_user(values["name"])
                if first_lines.setdefault(name, line) != line:
                    raise ValueError(f"{name} is also on line {first_lines[name]}: list each user only once")
                opening_minor = self._parse_amount(values.get("opening_balance") or "0")
                self._members[name] = _Member(
                    line,
                    fold_bank(values["bank"]),
                    opening_minor,
                    others,
                    _parse_name_cell(values.get("display_name", "")),
                    _parse_contact_cells(values),
                )
                self._check(name, self._members[name])
            except ValueError as error:
                yield line, str(error)

    def _parse_amount(self, text: str) -> int:
        if self._separator != ",":  # Excel uses another separator where the comma is the decimal mark.
            if re.search(r"\.[0-9]{3}", text):
                raise ValueError(f"{quote(text)} is an ambiguous amount: write it without a thousands separator")
            text = text.replace(",", ".")
        try:
            return parse_amount(text, self._config.currency)
        except ValueError as error:
            raise ValueError(f"opening_balance: {error}") from None

    def _check(self, name: str, member: _Member) -> None:
        if member.bank not in self._config.banks:
            raise ValueError(f"the bank {quote(member.bank)} must be one of {', '.join(self._config.banks)}")
        if member.opening_minor and member.bank in self._own_ledgers:
            raise ValueError(f"{member.bank} has its own ledger: leave out the amount, and fund the account there")
        if user := self._users.get(name):
            opened = {account.bank: account.opening_minor for account in user.accounts}
            if user.role != ROLE_CUSTOMER or opened.get(member.bank) != member.opening_minor:
                raise ValueError(
                    f"{name} already exists with another role, bank or opening balance: choose another name"
                )
            self._require_same_person(user, member)
        elif name in self._account_owners:
            raise ValueError(f"{name} is the name of an earlier user, who has an account: choose another name")
        elif self._has_link(name):
            raise ValueError(
                f"{self._links} has a link for {name}, who is not a user here: pass another --links file"
            )

    def _require_same_person(self, user: admin_pb2.User, member: _Member) -> None:
        name, advice = user.name, "if this is another person, choose another name; if it is a correction,"
        if name in self._rows:
            row, saved, differences = self._rows[name], dict[str, str](), []
            for title, cell in row.items():
                saved[fold_column_name(title)] = cell or saved.get(fold_column_name(title), "")
            # A new column contradicts nothing, unless it may be an old column with another title and value.
            titles = {fold_column_name(escape_formula(title)) for title in (*_LINK_COLUMNS, *member.other_cells)}
            cells = {"", *map(_fold_cell, member.other_cells.values())}
            lost = [cell for title, cell in saved.items() if title not in titles and _fold_cell(cell) not in cells]
            for title, cell in member.other_cells.items():
                before = saved.get(fold_column_name(escape_formula(title)), lost[0] if lost else None)
                if before is None:
                    row[escape_formula(title)] = cell
                elif _fold_cell(before) != _fold_cell(cell):
                    differences.append(f"{quote(title)} was {before!r} and is now {cell!r}")
            if differences:
                remedy = (
                    f"run `cluster user invite {name}` to void the old link, send the new link that it prints"
                    if user.needs_password
                    else f"check who has activated the account (if it was somebody else, run `cluster user secure"
                    f" {name}`, and `cluster user invite {name}` for a new link)"
                )
                raise ValueError(
                    f"{name} was imported with other details ({', '.join(differences)}): {advice} {remedy},"
                    f" and delete the row of {name} from {self._links}"
                )
        elif member.display_name and user.display_name not in ("", member.display_name):
            raise ValueError(
                f"{name} already exists with the display name {user.display_name!r}, not {member.display_name!r}:"
                f" {advice} run `cluster user set {name} --display-name NAME`, and `cluster user invite {name}`"
                " if you need a new link"
            )
        stored, given = _split_contact(user.contact), _split_contact(member.contact)
        if not (stored <= given or given <= stored):
            raise ValueError(
                f"{name} already exists with the contact {user.contact!r}, not {member.contact!r}: {advice} run"
                f" `cluster user set {name} --contact TEXT`, and `cluster user invite {name}` for a new link"
            )

    def _has_link(self, name: str) -> bool:
        return name in self._rows and not self._rows[name]["link"].startswith(_PENDING)

    def run(self, actor: str, reason: str, progress: Callable[[int, int], None], *, renew: bool) -> ImportReport:
        """Add the users, and call ``progress(done, count)`` now and then. Raises `interbank.ClientError`.

        With ``renew``, also replace the expired links of the members who have no credential.
        """
        report, pending = ImportReport(), []
        for name, member in self._members.items():
            is_expired = name in self._expired
            if is_expired and not renew:
                report.expired.append(name)
            elif self._has_link(name) and not is_expired:
                report.kept.append(name)
            elif name in self._users and name not in self._rows and not is_expired:
                report.skipped.append(name)
            else:
                is_resumed = name in self._rows and not is_expired
                link = self._rows[name]["link"] if is_resumed else _PENDING + uuid4().hex
                self._rows[name] = {"name": name, "link": link}
                self._rows[name].update(
                    (escape_formula(title), cell) for title, cell in member.other_cells.items()
                )
                pending.append(name)
        for done, name in enumerate(pending):
            if done % max(100, len(pending) // _SAVES_MAX) == 0:
                self._save()
                progress(done, len(pending))
            if self._invite(name, actor, reason, report):
                (report.renewed if renew and name in self._users else report.added).append(name)
        if pending:
            self._save()
        # This comes last, because a pending request returns no link once its user has been changed.
        lacking = [name for name in self._members if self._lacks_contact(name)]
        for done, name in enumerate(lacking):
            progress(done, len(lacking))
            contact = self._members[name].contact
            request = admin_pb2.ChangeUserRequest(name=name, contact=contact, actor=actor, reason=reason)
            confirm(partial(self._gateway.change_user, request))
            report.updated.append(name)
        return report

    def _lacks_contact(self, name: str) -> bool:
        """Return whether a user existed before this run, and should receive the contact in the file."""
        user, member = self._users.get(name), self._members[name]
        if not user or user.is_contact_erased or user.is_disabled or f"{name}@{member.bank}" in self._closed:
            return False
        return _split_contact(user.contact) < _split_contact(member.contact)

    def _invite(self, name: str, actor: str, reason: str, report: ImportReport) -> bool:
        """Put a link into a pending row and return True, or remove the row and report why."""
        try:
            link = describe_link(self._config, confirm(partial(self._request_link, name, actor, reason)))
        except FailedPrecondition as error:
            if name not in self._users:
                del self._rows[name]
                report.refused.append(f"{self._source}, line {self._members[name].line}: {error}")
                return False
            link = {}
        if link:
            self._rows[name].update(link)
        else:  # The user has been changed since an earlier run added them.
            del self._rows[name]
            report.skipped.append(name)
        return bool(link)

    def _request_link(
        self, name: str, actor: str, reason: str
    ) -> admin_pb2.AddUserResponse | admin_pb2.ChangeUserResponse:
        member, key = self._members[name], self._rows[name]["link"].removeprefix(_PENDING)
        renewal = admin_pb2.ChangeUserRequest(name=name, invite=True, actor=actor, reason=reason)
        if name in self._expired:
            renewal.idempotency_key = key
            return self._gateway.change_user(renewal)
        request = admin_pb2.AddUserRequest(
            name=name, role=ROLE_CUSTOMER, invite=True, actor=actor, reason=reason, idempotency_key=key
        )
        request.display_name, request.contact = member.display_name, member.contact
        request.accounts.add(bank=member.bank, opening_minor=member.opening_minor)
        try:
            return self._gateway.add_user(request)
        except IdempotencyConflict:
            # Only this file has the key, so an interrupted run has used it, for a renewal or with another reason.
            if not any(
                user.name == name and describe_status(user) == INVITED
                for user in self._gateway.list_users(prefix=name, page_size=1).users
            ):
                raise
            return self._gateway.change_user(renewal)

    def _save(self) -> None:
        columns = [*dict.fromkeys([*_LINK_COLUMNS, *(column for row in self._rows.values() for column in row)])]
        text = io.StringIO()
        writer = csv.writer(text, delimiter=self._separator)
        writer.writerow(columns)
        writer.writerows(
            [escape_formula(row.get(column, "")) for column in columns] for row in self._rows.values()
        )
        atomic_write(self._links, text.getvalue().encode("utf-8-sig"))  # Excel needs the byte order mark.


def _fold_cell(cell: str) -> str:
    """Return a cell without the differences that saving it in the links file or a spreadsheet can cause."""
    return " ".join(unicodedata.normalize("NFC", escape_formula(cell)).split())


def _parse_name_cell(cell: str) -> str:
    try:
        return cell and parse_display_name(" ".join(cell.split()))
    except ValueError as error:
        raise ValueError(f"the display name {error}") from None


def _parse_contact_cells(values: Mapping[str, str]) -> str:
    cells = (values.get(column, "").strip() for column in _CONTACT_COLUMNS)
    try:
        return parse_contact(_CONTACT_SEPARATOR.join(filter(None, cells)))
    except ValueError as error:
        raise ValueError(f"the email address and the member number {error}") from None


def _split_contact(contact: str) -> set[str]:
    return set(contact.casefold().split(_CONTACT_SEPARATOR)) - {""}


def _read_links(path: Path) -> dict[str, dict[str, str]]:
    """Return the rows that earlier runs have written, by user name."""
    rows = [cells for _, cells in read_csv(path, "")[1]] if path.exists() else []
    if rows and (rows[0][:3] != _LINK_COLUMNS or any(len(cells) != len(rows[0]) for cells in rows)):
        raise CommandError(f"{path} is not the links file of an earlier import: pass another --links file")
    return {cells[0]: dict(zip(rows[0], cells, strict=True)) for cells in rows[1:]}
