"""Chooses what members, staff, forgers and faults do on each day, and checks the books after each step."""

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from datetime import date, datetime, time
from functools import cached_property
from random import Random

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from nodes.rpc.errors import FailedPrecondition, RpcError
from tests.simulation.books import checks
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.history import FIRST_DAY, IBANS, WHY, History
from tests.simulation.books.model import (
    BANK,
    CASH_BANK,
    CURRENCY,
    DAY,
    FLOATS_MINOR,
    NOW,
    STALLS,
    ZONE,
    Cut,
    File,
    Key,
    Model,
    Payout,
    Records,
    Row,
    count_keys,
)
from tests.simulation.books.real_bank import MEMBERS, RealBank

_CUSTOMERS = (*MEMBERS, f"dora@{CASH_BANK}", *STALLS)
_DISPOSITIONS = "CASH_PAID_IN", "OWN_MONEY", "SENT_BACK", "DEPOSITED_BY_HAND"
_STEPS_PER_DAY = 5


class Play(History):
    """One history, which `Model` judges."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._bank, self._model = RealBank(random), Model()
        self._first_day = FIRST_DAY + random.randrange(1, 4) * DAY
        """The day with which staff begin their first statement."""
        self._ordered, self._forged = set[str](), Counter[Key]()
        self._rejected: list[Payout] = []
        self._forgotten_through = date.min
        """The last day on which a part of the commit log was lost."""
        self._last_days: dict[int, date] = {}
        self._steps: dict[Callable[[], None], float] = {
            self._pay: 4,
            self._top_up: 3,
            self._hand_in: 2,
            self._fund: 4,
            self._join: 0.4,
            self._upload: 6,
            self._upload_several: 1,
            self._upload_edited: 0.6,
            self._upload_forged: 0.6,
            self._resolve: 4,
            self._change_disposition: 0.5,
            self._pay_out: 1.2,
            self._return_payout: 1,
            self._resolve_payout: 1.5,
            self._close_by_hand: 0.4,
            self._restart: 0.3,
            self._back_up: 0.3,
            self._ship_log: 0.5,
            self._go_back: 0.4,
            self._lose_log_tail: 0.4,
        }

    def run(self, days: int) -> None:
        """Play the days, and end with a download of the whole account."""
        self._open_accounts()
        for _ in range(days):
            for hour in sorted(self._random.sample(range(24), _STEPS_PER_DAY)):
                self._cluster.set_time(datetime.combine(self._today, time(hour, 30), ZONE))
                for _entry in range(self._random.choice((0, 0, 1, 3))):
                    self._bank.book(self._today)
                self._take_step(self._steps)
                self._check()
                self._moments_us.append(self._cluster.now_us)
            self._begin_next_day()
        self._note("download everything")
        assert self._import([self._export(self._start)]), "the whole account is refused"
        assert not count_keys(self._bank.entries[self._start.position :]) - self._model.records.counted
        self._check(is_thorough=True)

    def _check(self, *, is_thorough: bool = False) -> None:
        """Check the present and one closed window, or else all windows with their items."""
        cluster, model = self._cluster, self._model
        checks.link_credits(cluster, model, self._ordered)
        checks.check_transfers(cluster, model, count_keys(self._bank.entries) + self._forged)
        closed = [
            (window.number, self._last_days[window.number], window.until_sequence)
            for window in cluster.call("ListWindows", page_size=1000).windows
            if window.HasField("closed_at") and not window.is_recovered
        ]
        periods = closed if is_thorough else self._random.sample(closed, min(1, len(closed)))
        for window, day, sequence in (0, self._today, NOW), *periods:
            for bank in (BANK, CASH_BANK) if is_thorough or self._random.random() < 0.2 else (BANK,):
                checks.check_reconciliation(cluster, model, bank, window, day, sequence)
                if is_thorough or self._random.random() < 0.05:
                    checks.check_items(cluster, bank, window)

    # -- the ledger -------------------------------------------------------------

    def _open_accounts(self) -> None:
        for account in _CUSTOMERS:
            self._open(
                account,
                self._random.choice((0, 4000)),
                {"name": account.partition("@")[0]} if account in STALLS else None,
            )
        for account, float_minor in FLOATS_MINOR.items():
            self._open(account, 0, {"name": account.partition("@")[0], "is_cashier": True})
            self._change("DEPOSIT", account, float_minor)
        self._back_up()

    def _open(self, account: str, opening_minor: int, merchant: dict | None = None) -> None:
        name, bank = account.split("@")
        accounts = [{"bank": bank, "opening_minor": opening_minor}]
        self._cluster.add_user(name, accounts=accounts, merchant=merchant, **WHY)

    def _join(self) -> None:
        self._open(guest := f"guest{len(self.story)}@{BANK}", 700)
        self._transfer(guest, STALLS[0], 300)

    def _amount_minor(self) -> int:
        return self._random.randrange(100, 3000, 50)

    def _transfer(self, payer: str, payee: str, amount_minor: int = 0) -> None:
        accounts = {"payer_account": payer, "payee_account": payee}
        amount_minor = amount_minor or self._amount_minor()
        order = {"payment_id": self._new_id(), "amount_minor": amount_minor, "currency": CURRENCY}
        session = self._cluster.log_in(payer.partition("@")[0])
        self._ordered.add(self._cluster.call("Pay", by=session, **accounts, **order).transaction_id)

    def _change(self, kind: str, account: str, amount_minor: int, *, is_cash: bool = False) -> None:
        order = {"payment_id": self._new_id(), "amount_minor": amount_minor, "currency": CURRENCY}
        order |= {"kind": f"TRANSACTION_KIND_{kind}", "account": account, "is_cash": is_cash}
        payment = self._cluster.call("ChangeAccount", actor="eve", memo="a test", **order).payment
        self._ordered.add(payment.transaction_id)
        if is_cash:
            self._model.cash.add(payment.transaction_id)

    def _pay(self) -> None:
        """Let a customer pay another, or get cash from a cashier."""
        payer, payee = self._random.sample(_CUSTOMERS, 2)
        self._transfer(payer, self._random.choice((payee, payee, payee, *FLOATS_MINOR)))

    def _top_up(self) -> None:
        self._transfer(self._random.choice(list(FLOATS_MINOR)), self._random.choice(_CUSTOMERS))

    def _hand_in(self) -> None:
        cashier = self._random.choice(list(FLOATS_MINOR))
        if drawer_minor := FLOATS_MINOR[cashier] - self._model.balances_minor()[cashier]:
            self._change("DEPOSIT" if drawer_minor > 0 else "WITHDRAWAL", cashier, abs(drawer_minor))

    def _fund(self) -> None:
        """Deposit or withdraw. A deposit that is not cash is an allowance or a forgery, which look the same."""
        kind, account = self._random.choice(("DEPOSIT", "WITHDRAWAL")), self._random.choice(_CUSTOMERS)
        try:
            self._change(kind, account, self._amount_minor(), is_cash=self._random.random() < 0.4)
        except FailedPrecondition as refusal:
            entries = self._cluster.call("GetPayoutEvidence", bank=BANK).entries
            if refusal.reason != "PAYOUTS_STOPPED" or not any(it.entry.is_reversal for it in entries):
                raise

    def _open_window(self) -> int:
        return self._cluster.call("ListWindows").windows[0].number

    def _close_by_hand(self) -> None:
        self._last_days[window := self._open_window()] = self._today
        self._cluster.call("CloseWindow", number=window, actor="eve")

    def _begin_next_day(self) -> None:
        self._today += DAY
        self._cluster.set_time(datetime.combine(self._today, time(0, 0, 1), ZONE))
        if self._today.day == 1:
            self._note("close the month")
            self._last_days[self._open_window()] = self._today - DAY
            self._cluster.close_month()

    # -- statements -------------------------------------------------------------

    @cached_property
    def _start(self) -> Cut:
        """Where the first statement begins. Do not ask before that day."""
        return self._random.choice((self._bank.start_of, self._bank.middle_of))(self._first_day)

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
        records = self._model.records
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
            files = [self._choose_file(self._model.records.end)]
            files += [self._choose_file(files[0].end) for _ in range(self._random.randint(1, 2))]
            if self._model.records.end:
                files.sort(key=lambda file: (file.start, file.end))
            self._import(files, may_be_killed=True)

    def _upload_edited(self) -> None:
        """Raise or drop one entry, and leave the balances alone."""
        if self._today < self._first_day:
            return
        file = self._choose_file(self._model.records.end)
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
        self._forged[credit.key] += 1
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
        before, after = self._model.records, deepcopy(self._model.records)
        verdicts = [after.add(file) for file in files]
        request = pb.ImportStatementRequest(statement=self._bank.encode(files), actor="eve")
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
        self._model.records = after
        try:
            self._cluster.call("ImportStatement", request)
        except Killed:
            self._note("killed import")
            try:
                self._check()
            except AssertionError:  # The only alternative is that nothing was recorded.
                self._model.records = before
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
            if key.amount_minor > 0 and key.reference in MEMBERS:
                must_wait = key in recalled or is_corrected or not after.rows[entry_id].is_counted
                must_wait |= key.day <= self._forgotten_through
                has_twin = any(it.entry.key[1:] == key[1:] and it.entry.key != key for it in after.rows.values())
                if must_wait or not has_twin:
                    checks.require_equal(entry_id in listed, must_wait, f"whether {key} waits for staff")

    # -- staff's decisions ------------------------------------------------------

    def _resolve(self) -> None:
        """Assign or dismiss a waiting credit, not always wisely."""
        rows, listed = self._model.records.rows, checks.list_unmatched(self._cluster)
        waiting = [key for key, row in rows.items() if key in listed and row.entry.key.amount_minor > 0]
        waiting = [key for key in waiting if not rows[key].entry.order.payouts]
        for entry_id in self._random.sample(waiting, min(2, len(waiting))):
            row, state = rows[entry_id], listed[entry_id].state
            if state != pb.BANK_TRANSFER_STATE_REVERSAL and self._random.random() < 0.4:
                self._note("assignment", row)
                account = self._random.choice((*MEMBERS, STALLS[0], next(iter(FLOATS_MINOR))))
                self._cluster.call("ResolveTransfer", id=entry_id, account=account, despite_reversal=True, **WHY)
                continue
            usual = {"cash paid in": "CASH_PAID_IN", "own money": "OWN_MONEY"}.get(row.entry.kind)
            self._dismiss(entry_id, usual or self._random.choice(_DISPOSITIONS))
            if row.disposition == "SENT_BACK":
                self._bank.book(self._today, "sent back", row.entry.key.amount_minor)
            elif row.disposition == "DEPOSITED_BY_HAND":
                self._change("DEPOSIT", self._random.choice(MEMBERS), row.entry.key.amount_minor)

    def _change_disposition(self) -> None:
        rows = self._model.records.rows
        if dismissed := [entry_id for entry_id, row in rows.items() if row.disposition]:
            self._dismiss(self._random.choice(dismissed), self._random.choice(_DISPOSITIONS))

    def _dismiss(self, entry_id: str, disposition: str) -> None:
        row = self._model.records.rows[entry_id]
        if not row.disposition:
            recalled = {other.entry.recalls for other in self._model.records.rows.values()}
            row.is_dismissed_after_recall = row.entry.key in recalled
        row.answers.append((self._cluster.now_us, disposition))
        self._note("dismissal", row)
        self._cluster.call(
            "ResolveTransfer", id=entry_id, disposition=f"TRANSFER_DISPOSITION_{disposition}", **WHY
        )

    # -- payouts ----------------------------------------------------------------
    # A backup follows each run and each resolution, so a recovery loses only what the statements said about them.

    def _pay_out(self) -> None:
        """Pay out some members. Their balances first get a last digit that no other entry has."""
        cluster, random = self._cluster, self._random
        for account, iban in random.sample([*zip(MEMBERS, IBANS, strict=True)], random.randint(1, 3)):
            odd_minor = (3 - self._model.balances_minor()[account]) % 10
            self._change("DEPOSIT", account, 10 * random.randrange(10, 900) + odd_minor)
            cluster.request_payout(account.partition("@")[0], iban)
        is_stopped = self._clear_evidence()
        try:
            run = cluster.call("PlanPayoutRun", bank=BANK, actor="eve").run
        except FailedPrecondition as refusal:
            self._note("stopped run", refusal)
            assert is_stopped, "nothing speaks against this run"
            return
        cluster.commits_left = random.choice((None, random.randrange(8)))
        try:
            cluster.start_run(run.id)
        except Killed:
            self._note("killed payout run")
            self._check_payout_movements()
            cluster.start_run(run.id)
        self._check_payout_movements()
        cluster.call("DownloadPayoutFile", run_id=run.id, actor="eve")
        listed = sorted(cluster.call("ListPayouts", run_id=run.id).payouts, key=lambda payout: payout.account)
        payouts = [Payout(it.id, it.end_to_end_id, it.iban, it.amount_minor) for it in listed]
        self._rejected += self._bank.execute(self._today, payouts, run.message_id)
        self._back_up()

    def _clear_evidence(self) -> bool:
        """Accept the recalls and the diverted payouts as losses. Return whether anything else may stop a run."""
        for entry in self._cluster.call("GetPayoutEvidence", bank=BANK).entries:
            row = self._model.records.rows[entry.id]
            if row.entry.kind == "recall":
                self._cluster.call("ResolveTransfer", id=entry.id, keep_payouts=True, **WHY)
            elif row.entry.kind == "diverted payout":
                loss_minor = entry.entry.amount_minor
                self._cluster.call("ResolveDebits", entry_ids=[entry.id], loss_minor=loss_minor, **WHY)
            else:
                continue
            row.answers.append((self._cluster.now_us, ""))
        evidence = self._cluster.call("GetPayoutEvidence", bank=BANK)
        return bool(evidence.entries) or evidence.HasField("recovery")

    def _check_payout_movements(self) -> None:
        """Take the transactions since the last check that the test has not ordered for those of payouts."""
        known = self._ordered | {movement.id for movement in self._model.movements}
        new = {it.id for it in checks.read_movements(self._cluster) if not it.is_opening} - known
        self._model.payout_movements |= new
        self._ordered |= new
        self._check()

    def _return_payout(self) -> None:
        self._bank.return_payout(self._today)

    def _resolve_payout(self) -> None:
        """Resolve a payout that the bank has not sent, or whose return has been imported."""
        entries = (row.entry for row in self._model.records.rows.values() if row.entry.kind == "returned payout")
        unpaid = [*self._rejected, *(entry.order.payouts[0] for entry in entries)]
        if unpaid := [payout for payout in unpaid if payout not in self._model.resolved]:
            payout, how = self._random.choice(unpaid), self._random.choice(("put back", "cash", "transfer"))
            resolution = f"PAYOUT_RESOLUTION_{'PUT_BACK' if how == 'put back' else 'PAID_BY_HAND'}"
            fields = {"payout_ids": [payout.id], "resolution": resolution, "is_cash": how == "cash"}
            self._clear_evidence()
            self._cluster.call("ResolvePayouts", **fields, **WHY)
            self._note(f"{'rejected' if payout in self._rejected else 'returned'} payout resolved", (payout, how))
            self._model.resolved[payout] = how, self._open_window()
            self._check_payout_movements()
            self._back_up()

    # -- faults -----------------------------------------------------------------

    def _restart(self) -> None:
        self._cluster.restart()

    def _back_up(self) -> None:
        self._cluster.back_up()
        self._backed_up = self._shipped = deepcopy(self._model)
        self._moments_us = [self._cluster.now_us]

    def _ship_log(self) -> None:
        self._cluster.ship_log()
        self._shipped = deepcopy(self._model)

    def _go_back(self) -> None:
        """Return to the backup's records. Those of earlier deposits and dismissals stay, but no longer count."""
        self._change("DEPOSIT", MEMBERS[0], 99_900)  # This is what the thief has done.
        self._cluster.go_back(moment_us := max(self._random.choices(self._moments_us, k=2)))
        model, records = self._model, self._backed_up.records
        model.movements = checks.read_movements(self._cluster)
        is_started = records.keep_timely(model.records, model.credited_ids(), moment_us)
        if not all(row.is_counted for row in records.rows.values()):
            self._note("step back that keeps a credit")
        if is_started and not records.end:
            records.first_day, records.opening_minor = model.records.first_day, model.records.opening_minor
            records.first_position = model.records.first_position
            records.end = Cut(records.first_day - DAY, records.first_position)
        model.records = records
        self._back_up()

    def _lose_log_tail(self) -> None:
        """Keep the later transactions, which the banks know. Only the gateway knew which of them were cash."""
        self._cluster.lose_log_tail()
        self._forgotten_through = self._today
        if self._model.credited_ids() - self._shipped.records.rows.keys():
            self._note("lost record of a credit")
        self._model.records, self._model.cash = self._shipped.records, self._shipped.cash
        self._back_up()
