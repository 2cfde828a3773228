"""How staff and forgers upload the statements of the real accounts, in the histories of `play`."""

from abc import abstractmethod
from collections import Counter
from copy import deepcopy
from datetime import date
from random import Random

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from nodes.rpc.errors import RpcError
from tests.simulation.books import checks
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.history import FIRST_DAY, History
from tests.simulation.books.model import BANK, DAY, REAL_IBANS, Cut, File, Key, Model, Records, Row, count_keys
from tests.simulation.books.real_bank import RealBank

_NEEDS_NO_STAFF = pb.BANK_TRANSFER_STATE_MATCHED, pb.BANK_TRANSFER_STATE_CREDITED, pb.BANK_TRANSFER_STATE_DISMISSED


class Uploads(History):
    """The steps that concern statements. Each works on the real account ``_bank``, which `Play` chooses."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._model = Model()
        self._banks = {name: RealBank(random, name) for name in REAL_IBANS}
        self._bank = self._banks[BANK]
        self._first_days = {name: FIRST_DAY + random.randrange(1, 4) * DAY for name in REAL_IBANS}
        self._starts: dict[str, Cut] = {}
        self._forged = {name: Counter[Key]() for name in REAL_IBANS}
        self._forgotten_through = date.min
        """The last day on which a part of the commit log was lost."""

    @abstractmethod
    def _check(self) -> None:
        """Compare the cluster with the model."""

    @abstractmethod
    def _begin_next_day(self) -> None:
        """Move the clock past midnight."""

    def _amount_minor(self) -> int:
        return self._random.randrange(100, 3000, 50)

    @property
    def _records(self) -> Records:
        return self._model.accounts[self._bank.name]

    @property
    def _first_day(self) -> date:
        """The day with which staff begin their first statement."""
        return self._first_days[self._bank.name]

    @property
    def _start(self) -> Cut:
        """Where the first statement begins. Do not ask before that day."""
        bank = self._bank
        if bank.name not in self._starts:
            self._starts[bank.name] = self._random.choice((bank.start_of, bank.middle_of))(self._first_day)
        return self._starts[bank.name]

    def _export(self, start: Cut, end: Cut | None = None) -> File:
        return self._bank.export(start, max(start, end or self._bank.end_of(self._today)))

    def _choose_start(self, end: Cut | None) -> Cut:
        """Return where a download begins, after files that have reached ``end``."""
        bank = self._bank
        if end is None:
            return self._start
        earlier, later = self._some_day(FIRST_DAY, end.day), min(self._today, end.day + 2 * DAY)
        next_day = bank.start_of(min(self._today, end.day + DAY))
        starts = end, next_day, bank.start_of(end.day), bank.start_of(earlier), bank.start_of(later)
        return self._random.choice((*starts, bank.middle_of(max(earlier, self._first_day))))

    def _choose_file(self, after: Cut | None) -> File:
        start = self._choose_start(after)
        day = self._random.choice((self._today, self._today - DAY, self._some_day(start.day, self._today)))
        return self._export(start, self._random.choice((self._bank.end_of, self._bank.middle_of))(day))

    def _upload(self) -> None:
        """Upload one true file. If it is refused, follow the advice, or give up, or correct the account."""
        if self._today < self._first_day:
            return
        records = self._records
        file = self._choose_file(records.end)
        if self._import([file], may_be_killed=True) or not records.end:
            return
        overlaps_gap = any(gap & records.find_new(file) for _, gap in records.gaps)
        overlaps_gap |= file.start.position < records.first_position
        if file.end > records.end and not overlaps_gap and self._random.random() < 0.7:
            self._import([file], is_corrected=True, may_be_killed=True)
        elif self._random.random() < 0.5:
            assert self._import([self._export(self._start)]), "the advice does not work"

    def _upload_several(self) -> None:
        if self._today >= self._first_day:
            files = [self._choose_file(self._records.end)]
            files += [self._choose_file(files[0].end) for _ in range(self._random.randint(1, 2))]
            if self._records.end:
                files.sort(key=lambda file: (file.start, file.end))
            self._import(files, may_be_killed=True)

    def _upload_edited(self) -> None:
        """Raise or drop one entry, and leave the balances alone."""
        if self._today < self._first_day:
            return
        file = self._choose_file(self._records.end)
        if entries := [entry for entry in file.entries if entry.counts]:
            victim = self._random.choice(entries)
            raised = victim._replace(key=victim.key._replace(amount_minor=10 * victim.key.amount_minor))
            edited = [raised if entry == victim else entry for entry in file.entries]
            edited = self._random.choice((edited, [entry for entry in file.entries if entry != victim]))
            assert not self._import([file._replace(entries=edited)])

    def _upload_forged(self) -> None:
        """Add a credit, with a debit or with a higher closing balance. Only a correction repairs the latter."""
        if self._today < self._first_day:
            return
        true_file = self._export(self._start)
        credit, debit = self._bank.forge(self._today)
        self._forged[self._bank.name][credit.key] += 1
        if self._random.random() < 0.5:
            self._import([true_file._replace(entries=[*true_file.entries, credit, debit])])
            return
        closing_minor = true_file.closing_minor + credit.key.amount_minor
        self._import([true_file._replace(entries=[*true_file.entries, credit], closing_minor=closing_minor)])
        self._check()
        self._begin_next_day()
        next_file = self._export(max(self._start, self._bank.start_of(self._today - DAY)))
        assert not self._import([next_file]), "the next true statement does not reveal the forgery"
        self._import([next_file], is_corrected=True)

    def _import(self, files: list[File], *, is_corrected: bool = False, may_be_killed: bool = False) -> bool:
        """Preview and import an upload, as the console does. Return whether the cluster has accepted it."""
        before, after = self._records, deepcopy(self._records)
        verdicts = [after.add(file) for file in files]
        request = pb.ImportStatementRequest(statement=self._bank.encode(files), actor="eve")
        for part, file in zip(request.statement.parts, files, strict=True):
            part.is_interim = file.end < self._bank.end_of(file.end.day)
        preview = self._cluster.call("PreviewStatement", statement=request.statement)
        if is_corrected:
            if verdicts != [False]:
                return False
            request.correction.difference_minor = after.correct(files[0], self._bank.entries, before.end.day)
            request.correction.reason = "the bank has lost a file"
            checks.require_equal(
                (preview.refusal.is_correctable, preview.refusal.difference_minor),
                (True, request.correction.difference_minor),
                "the difference",
            )
            preview = self._cluster.call(
                "PreviewStatement", statement=request.statement, correction=request.correction
            )
            verdicts = [True]
        spans = [
            (str(file.start.day), file.start.position, str(file.end.day), file.end.position) for file in files
        ]
        if preview.HasField("refusal"):
            self._note("refusal", (spans, preview.refusal.message))
            assert not all(verdicts), "a statement that continues the account is refused"
            with pytest.raises(RpcError):
                self._cluster.call("ImportStatement", request)
            return False
        self._note("correction" if is_corrected else "import", spans)
        assert False not in verdicts, "a statement that does not continue the account is accepted"
        if after.gaps[: len(before.gaps)] != before.gaps:
            self._note("filled gap")
        self._name_entries(after, files, request, preview)
        if may_be_killed and self._random.random() < 0.3:
            self._cluster.commits_left = self._random.randrange(6)
        elif preview.has_news and self._random.random() < 0.1:
            request.earlier_cash_minor = after.earlier_cash_minor = self._amount_minor()
        self._model.accounts[self._bank.name] = after
        try:
            self._cluster.call("ImportStatement", request)
        except Killed:
            self._note("killed import")
            try:
                self._check()
                # An entry from before the start changes no figure, so only its record shows the commit.
                for entry_id in after.rows.keys() - before.rows.keys():
                    assert self._cluster.call("ListUnmatchedTransfers", id=entry_id).transfers
            except AssertionError:  # The only alternative is that nothing was recorded.
                self._model.accounts[self._bank.name] = before
                self._check()
        else:
            self._check_new_credits(before, after, is_corrected=is_corrected)
        return True

    def _name_entries(self, records: Records, files: list[File], request, preview) -> None:
        """Record the IDs that a preview gives to the entries, and copy its accounts into the request."""
        entries = [entry for file in files for entry in file.entries]
        for entry, stated, transfer in zip(entries, request.statement.entries, preview.transfers, strict=True):
            if transfer.state == pb.BANK_TRANSFER_STATE_MATCHED:
                checks.require_equal(transfer.entry.account, entry.key.reference, "the account to credit")
                assert entry.counts, f"{entry} would be credited"
                stated.account = transfer.entry.account
            if transfer.id and entry.counts:
                row = records.rows.setdefault(transfer.id, Row(entry, is_counted=False))
                checks.require_equal(row.entry.key, entry.key, "the entry of an ID")
                row.is_left_to_staff |= entry.key.amount_minor > 0 and transfer.state not in _NEEDS_NO_STAFF
        # Of several equal entries, the possible duplicates are those from before the start.
        for transfer in sorted(
            preview.transfers, key=lambda it: it.state == pb.BANK_TRANSFER_STATE_POSSIBLE_DUPLICATE
        ):
            if row := records.rows.get(transfer.id):
                counted = count_keys(other.entry for other in records.rows.values() if other.is_counted)
                row.is_counted |= counted[row.entry.key] < records.counted[row.entry.key]

    def _check_new_credits(self, before: Records, after: Records, *, is_corrected: bool) -> None:
        """Require that an import has credited each new top-up, unless the balance does not vouch for it.

        An import may also leave a credit to staff if it could be a known one with another date.
        """
        listed, recalled = checks.list_unmatched(self._cluster), {row.entry.recalls for row in after.rows.values()}
        for entry_id in after.rows.keys() - before.rows.keys() - self._model.credited_ids():
            key = after.rows[entry_id].entry.key
            if key.amount_minor > 0 and key.reference in self._bank.members:
                must_wait = key in recalled or is_corrected or not after.rows[entry_id].is_counted
                must_wait |= key.day <= self._forgotten_through
                has_twin = any(it.entry.key[1:] == key[1:] and it.entry.key != key for it in after.rows.values())
                if must_wait or not has_twin:
                    checks.require_equal(entry_id in listed, must_wait, f"whether {key} waits for staff")
