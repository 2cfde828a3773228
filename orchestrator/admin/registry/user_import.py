"""Imports a list of members through the gateway, and writes the links that are not mailed to another file.

The gateway decides who is added (`nodes.gateway.services.users.importing`). This module keeps the links file,
which is also the import's write-ahead log. Before a link is requested, the user's row is saved with a key in place
of the link. A repeated import therefore knows what to do with each user:

    row in the links file   user in the registry   action
    ----------------------  ---------------------  ---------------------------------------------------
    none                    no                     add the user
    none                    yes                    skip the user, whose link may already have been sent
    a key                   either                 repeat the request, which returns a new link
    a link                  yes                    keep the link
    a link                  no                     report an error: the file is from another cluster

A member who differs from their row in the links file is an error. The import cannot tell a correction from another
person, and does not know whether the link was already sent to the old address.
"""

import csv
import io
import unicodedata
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from pathlib import Path
from uuid import uuid4

from interbank.deadlines import deadlines
from interbank.lists.rows import Choices, Layout, fold_column_name
from interbank.lists.table import read_rows
from interbank.sanitize import escape_formula, quote
from interbank.v1 import admin_pb2 as pb
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.list_limits import COMMAND_ROWS_MAX
from nodes.spreadsheets.command_files import command_choices, open_list
from nodes.spreadsheets.members_file import MemberRow, read_members
from orchestrator.admin.client import AdminClient
from orchestrator.admin.registry.users import confirm, describe_link
from orchestrator.config.topology import ClusterConfig

_PENDING = "pending:"
_LINK_COLUMNS = ["name", "link", "expires_at"]
_CALL_MIN, _CALL_MAX = 100, 1000
"""The members in one call. The upper bound keeps the longest possible rows within the size of a request."""
_SAVES = 20
"""How often the links file is rewritten during an import, within those bounds."""
_CUSTOMER = pb.User(role=ROLE_CUSTOMER)
_INVITING = pb.IMPORT_OUTCOME_ADDED, pb.IMPORT_OUTCOME_RENEWED, pb.IMPORT_OUTCOME_REPEATED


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
    mailed: list[str] = field(default_factory=list)
    """The added or renewed users whose invitations are mailed."""
    unopened: dict[str, str] = field(default_factory=dict)
    """The added users whose accounts their banks have refused, each with the reason."""
    refused: list[str] = field(default_factory=list)


class UserImport:
    """One run of an import. The caller must ensure that no other run uses the same links file.

    With ``renew``, the run also replaces the expired links of the members who have no credential.
    """

    def __init__(
        self, config: ClusterConfig, gateway: AdminClient, source: Path, links: Path | None, *, renew: bool
    ) -> None:
        self._config, self._gateway, self._source, self._links = config, gateway, source, links
        self._renew, self._separator = renew, ","
        self._rows = _read_links(links) if links else {}
        self._plan: list[tuple[MemberRow, pb.ImportVerdict]] = []

    def check(self, encoding: str, ignored: Collection[str]) -> list[str]:
        """Validate both files, change nothing, and return the warnings. Raises `CommandError` with all errors."""
        config, choices = self._config, command_choices(encoding, ignored)
        advice = f"{choices.column_advice}, which only copies the column to the links file"
        with open_list(self._source) as content:
            self._separator, rows, errors, warnings = read_members(
                content,
                config.currency,
                has_mail=config.mail is not None,
                banks=config.banks,
                choices=choices._replace(column_advice=advice),
                rows_max=COMMAND_ROWS_MAX,
            )
        for title in rows[0].other_cells if rows else ():
            if fold_column_name(title) in map(fold_column_name, _LINK_COLUMNS):
                errors[1] = f"the links file has its own column {quote(title)}: rename it or remove it"
        for _, member, _ in rows:
            if self._has_link(member.name):  # Her row identifies her, even if staff have since changed her name.
                member.ClearField("display_name")
            elif member.name in self._rows:
                member.link_key = self._rows[member.name]["link"].removeprefix(_PENDING)
        for page in batched(_by_name(rows), _CALL_MAX, strict=False):
            query = pb.PreviewUserImportRequest(members=[row.member for row in page], renew=self._renew)
            self._plan += zip(page, self._gateway.call(query, deadlines.slow_call_s).verdicts, strict=True)
        self._plan.sort(key=lambda planned: planned[0].line)
        for row, verdict in self._plan:
            if error := self._compare_with_links(row, verdict) or verdict.error:
                errors[row.line] = error
        if errors:
            lines = [f"{self._source}, line {line}: {error}" for line, error in sorted(errors.items())]
            raise CommandError("\n".join(["no user was added, because the file has errors:", *lines]))
        if not self._links and (unmailed := [row for row, verdict in self._plan if _needs_link(verdict)]):
            raise CommandError(
                f"no user was added, because {len(unmailed):,} of the invitations cannot be mailed (the first is"
                f" on line {unmailed[0].line}): pass `--links FILE` to receive those links"
            )
        return warnings

    def _compare_with_links(self, row: MemberRow, verdict: pb.ImportVerdict) -> str:
        """Return an error if the links file contradicts a member's row, or else an empty string."""
        name = row.member.name
        if verdict.outcome == pb.IMPORT_OUTCOME_ADDED:
            foreign = f"{self._links} has a link for {name}, who is not a user here: pass another --links file"
            return foreign if self._has_link(name) else ""
        if name not in self._rows or not (differences := self._list_differences(name, row.other_cells)):
            return ""
        return (
            f"{name} was imported with other details ({', '.join(differences)}): if this is another person, choose"
            f" another name; if it is a correction, run `cluster user invite {name}` to void the old link (after"
            f" `cluster user secure {name}`, if somebody else has used it), and delete the row of {name} from"
            f" {self._links}"
        )

    def _list_differences(self, name: str, other_cells: Mapping[str, str]) -> list[str]:
        """Compare a member's cells with her row in the links file, and add any new column to that row."""
        row, saved, differences = self._rows[name], dict[str, str](), []
        for title, cell in row.items():
            saved[fold_column_name(title)] = cell or saved.get(fold_column_name(title), "")
        # A new cell contradicts nothing, unless its column may be an old one with another title and value.
        titles = {fold_column_name(escape_formula(title)) for title in (*_LINK_COLUMNS, *other_cells)}
        cells = {"", *map(_fold_cell, other_cells.values())}
        lost = [cell for title, cell in saved.items() if title not in titles and _fold_cell(cell) not in cells]
        for title, cell in other_cells.items():
            before = saved.get(fold_column_name(escape_formula(title)), lost[0] if lost else None)
            if not before:
                row[escape_formula(title)] = cell
            elif _fold_cell(before) != _fold_cell(cell):
                differences.append(f"{quote(title)} was {before!r} and is now {cell!r}")
        return differences

    def _has_link(self, name: str) -> bool:
        return name in self._rows and not self._rows[name]["link"].startswith(_PENDING)

    def run(self, actor: str, reason: str, progress: Callable[[int, int], None]) -> ImportReport:
        """Import the checked file, and call ``progress(done, count)`` now and then. Raises `ClientError`."""
        report, due = ImportReport(), list[MemberRow]()
        for row, verdict in self._plan:
            member = row.member
            if _needs_link(verdict):
                member.link_key = member.link_key or uuid4().hex
                self._rows[member.name] = {"name": member.name, "link": _PENDING + member.link_key}
                self._rows[member.name] |= {escape_formula(title): cell for title, cell in row.other_cells.items()}
            if verdict.outcome in _INVITING or verdict.gets_contact or member.link_key:
                due.append(row)
        size, results = min(max(_CALL_MIN, len(due) // _SAVES), _CALL_MAX), dict[str, pb.ImportVerdict]()
        for page in batched(_by_name(due), size, strict=False):
            self._save()
            progress(len(results), len(due))
            results |= self._send(page, actor, reason)
        if due:
            self._save()
        for row, verdict in self._plan:
            self._record(row, results.get(row.member.name, verdict), report)
        return report

    def _send(self, rows: Sequence[MemberRow], actor: str, reason: str) -> dict[str, pb.ImportVerdict]:
        members = [row.member for row in rows]
        request = pb.ImportUsersRequest(members=members, renew=self._renew, actor=actor, reason=reason)
        response = confirm(partial(self._gateway.call, request, deadlines.slow_call_s))
        for row, verdict in zip(rows, response.verdicts, strict=True):
            if link := describe_link(self._config, pb.AddUserResponse(user=_CUSTOMER, link=verdict.link)):
                self._rows[row.member.name] |= link
            elif verdict.is_mailed or not self._has_link(row.member.name):
                self._rows.pop(row.member.name, None)
        return {member.name: verdict for member, verdict in zip(members, response.verdicts, strict=True)}

    def _record(self, row: MemberRow, verdict: pb.ImportVerdict, report: ImportReport) -> None:
        name = row.member.name
        if verdict.error:
            report.refused.append(f"{self._source}, line {row.line}: {verdict.error}")
            return
        {
            pb.IMPORT_OUTCOME_ADDED: report.added,
            pb.IMPORT_OUTCOME_RENEWED: report.renewed,
            pb.IMPORT_OUTCOME_REPEATED: report.renewed if self._renew else report.added,
            pb.IMPORT_OUTCOME_EXPIRED: report.expired,
            pb.IMPORT_OUTCOME_SKIPPED: report.kept if self._has_link(name) else report.skipped,
        }[verdict.outcome].append(name)
        if verdict.gets_contact:
            report.updated.append(name)
        if verdict.account_refusal:
            report.unopened[name] = verdict.account_refusal
        if verdict.is_mailed:
            report.mailed.append(name)

    def _save(self) -> None:
        if not self._links:
            return
        columns = [*dict.fromkeys([*_LINK_COLUMNS, *(column for row in self._rows.values() for column in row)])]
        text = io.StringIO()
        writer = csv.writer(text, delimiter=self._separator)
        writer.writerow(columns)
        writer.writerows(
            [escape_formula(row.get(column, "")) for column in columns] for row in self._rows.values()
        )
        atomic_write(self._links, text.getvalue().encode("utf-8-sig"))  # Excel needs the byte order mark.


def _by_name(rows: Sequence[MemberRow]) -> list[MemberRow]:
    """Sort the rows, so that each call makes the gateway list only a part of the banks' accounts."""
    return sorted(rows, key=lambda row: row.member.name)


def _needs_link(verdict: pb.ImportVerdict) -> bool:
    return verdict.outcome in _INVITING and not verdict.is_mailed


def _fold_cell(cell: str) -> str:
    """Return a cell without the differences that saving it in the links file or a spreadsheet can cause."""
    return " ".join(unicodedata.normalize("NFC", escape_formula(cell)).split())


def _read_links(path: Path) -> dict[str, dict[str, str]]:
    """Return the rows that earlier runs have written, by user name."""
    if not path.exists():
        return {}
    with open_list(path) as content:
        layout = Layout(_LINK_COLUMNS, (), COMMAND_ROWS_MAX)
        separator, lines, _ = read_rows(content, layout, Choices(encoding_advice="pass another --links file"))
        rows = [line.cells for line in lines]
    if rows and (
        not separator or rows[0][:3] != _LINK_COLUMNS or any(len(cells) != len(rows[0]) for cells in rows)
    ):
        raise CommandError(f"{path} is not the links file of an earlier import: pass another --links file")
    return {cells[0]: dict(zip(rows[0], cells, strict=True)) for cells in rows[1:]}
