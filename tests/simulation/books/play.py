"""Chooses what members, staff, forgers and faults do on each day, and checks the books after each step."""

from collections.abc import Callable
from copy import deepcopy
from datetime import date, datetime, time
from random import Random

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from nodes.rpc.errors import FailedPrecondition
from tests.simulation.books import checks
from tests.simulation.books.cash import CashOffice
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.debts import Close
from tests.simulation.books.history import IBANS, WHY
from tests.simulation.books.model import (
    BANK,
    BANKS,
    CASH_BANK,
    CURRENCY,
    DAY,
    FLOATS_MINOR,
    NOW,
    OTHER_BANK,
    STALLS,
    ZONE,
    Cut,
    Payout,
    count_keys,
)
from tests.simulation.books.real_bank import MEMBERS, OTHER_MEMBERS
from tests.simulation.books.signatures import Signatures
from tests.simulation.books.uploads import Uploads

_CUSTOMERS = (*MEMBERS, *OTHER_MEMBERS, f"dora@{CASH_BANK}", *STALLS)
_DISPOSITIONS = "CASH_PAID_IN", "OWN_MONEY", "SENT_BACK", "DEPOSITED_BY_HAND", "SETTLEMENT"
_STEPS_PER_DAY = 5


class Play(Uploads):
    """One history, which `Model` judges."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._ordered = set[str]()
        self._office = CashOffice(cluster, random, self._note, self._ordered)
        self._transferred: set[tuple[int, str, str]] = set()
        """The window, the debtor and the creditor of each debt whose real money has moved."""
        self._rejected: list[Payout] = []
        self._recovered_on = self._confirmed_on = date.min
        self._last_days: dict[int, date] = {}
        self._signatures = Signatures(cluster, random, self._note)
        self._steps: dict[Callable[[], None], float] = {
            self._pay: 4,
            self._top_up: 3,
            self._hand_in: 2,
            self._hand_in_late: 0.4,
            self._deposit_drawer: 0.4,
            self._mark_rescued: 1,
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
            self._close_by_hand: 0.8,
            self._transfer_debts: 1,
            self._settle: 1,
            self._mark_debits: 1.5,
            self._sign: 2.5,
            self._restart: 0.3,
            self._back_up: 0.3,
            self._ship_log: 0.5,
            self._go_back: 0.4,
            self._lose_log_tail: 0.4,
        }

    def run(self, days: int) -> None:
        """Play the days, and end with a download of each whole account."""
        self._open_accounts()
        self._model.movements = checks.read_movements(self._cluster)
        for _ in range(days):
            for hour in sorted(self._random.sample(range(24), _STEPS_PER_DAY)):
                self._cluster.set_time(datetime.combine(self._today, time(hour, 30), ZONE))
                self._bank = self._banks[self._random.choice((BANK, BANK, OTHER_BANK))]
                for _entry in range(self._random.choice((0, 0, 1, 3))):
                    self._bank.book(self._today)
                self._take_step(self._steps)
                self._check()
                self._moments_us.append(self._cluster.now_us)
            self._begin_next_day()
        self._note("download everything")
        for real in self._banks.values():
            self._bank = real
            assert self._import([self._export(self._start)]), "the whole account is refused"
            assert not count_keys(real.entries[self._start.position :]) - self._records.counted
        self._check(is_thorough=True)

    def _check(self, *, is_thorough: bool = False) -> None:
        """Check the present and one closed window, or else all windows with their items."""
        cluster, model = self._cluster, self._model
        checks.link_credits(cluster, model, self._ordered)
        for name, real in self._banks.items():
            checks.check_transfers(cluster, model, name, count_keys(real.entries) + self._forged[name])
        windows = cluster.call("ListWindows", page_size=1000).windows
        windows = [window for window in windows if window.HasField("closed_at") and not window.is_recovered]
        closed = [(window.number, self._last_days[window.number], window.until_sequence) for window in windows]
        model.closed_at_us = {window.number: window.closed_at.ToMicroseconds() for window in windows}
        model.settlements = checks.read_settlements(cluster)
        model.closes = {
            it.number: Close(it.until_sequence, it.closed_at.ToDatetime(ZONE).date()) for it in windows
        }
        periods = closed if is_thorough else self._random.sample(closed, min(1, len(closed)))
        for window, day, sequence in (0, self._today, NOW), *periods:
            for bank in BANKS if is_thorough or self._random.random() < 0.2 else (self._bank.name,):
                checks.check_reconciliation(cluster, model, bank, window, day, sequence)
                if window:
                    self._signatures.check(bank, window)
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
        self._transfer(next(iter(FLOATS_MINOR)), OTHER_MEMBERS[0])  # Until then, nothing can be a settlement.
        if self._random.random() < 0.5:  # Even a short history then has a debt to settle.
            self._close_by_hand()
        self._back_up()

    def _open(self, account: str, opening_minor: int, merchant: dict | None = None) -> None:
        name, bank = account.split("@")
        accounts = [{"bank": bank, "opening_minor": opening_minor}]
        self._cluster.add_user(name, accounts=accounts, merchant=merchant, **WHY)

    def _join(self) -> None:
        self._open(guest := f"guest{len(self.story)}@{BANK}", 700)
        self._transfer(guest, STALLS[0], 300)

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
            self._office.receipts.add(payment.transaction_id)

    def _pay(self) -> None:
        """Let a customer pay another, or get cash from a cashier."""
        payer, payee = self._random.sample(_CUSTOMERS, 2)
        self._transfer(payer, self._random.choice((payee, payee, payee, *FLOATS_MINOR)))

    def _top_up(self) -> None:
        self._transfer(self._random.choice(list(FLOATS_MINOR)), self._random.choice(_CUSTOMERS))

    def _hand_in(self) -> None:
        self._office.hand_in(self._model, self._random.choice(list(FLOATS_MINOR)))

    def _hand_in_late(self) -> None:
        """Pay a drawer's cash into the real account, and record its hand-in only after the close."""
        cashier = next(iter(FLOATS_MINOR))
        if (drawer_minor := FLOATS_MINOR[cashier] - self._model.balances_minor()[cashier]) > 0:
            self._note("late hand-in")
            self._banks[BANK].book(self._today, "cash paid in", drawer_minor)
            self._close_by_hand()
            self._office.hand_in(self._model, cashier)

    def _mark_rescued(self) -> None:
        self._office.mark_rescued(self._model)

    def _deposit_drawer(self) -> None:
        """Record a hand-in as a plain deposit or withdrawal."""
        cashier = self._random.choice(list(FLOATS_MINOR))
        if drawer_minor := FLOATS_MINOR[cashier] - self._model.balances_minor()[cashier]:
            self._change("DEPOSIT" if drawer_minor > 0 else "WITHDRAWAL", cashier, abs(drawer_minor))

    def _fund(self) -> None:
        """Deposit or withdraw. A deposit that is not cash is an allowance or a forgery, which look the same."""
        kind, account = self._random.choice(("DEPOSIT", "WITHDRAWAL")), self._random.choice(_CUSTOMERS)
        try:
            self._change(kind, account, self._amount_minor(), is_cash=self._random.random() < 0.4)
        except FailedPrecondition as refusal:
            entries = self._cluster.call("GetPayoutEvidence", bank=account.partition("@")[2]).entries
            if refusal.reason != "PAYOUTS_STOPPED" or not any(it.entry.is_reversal for it in entries):
                raise

    def _open_window(self) -> int:
        return self._cluster.call("ListWindows").windows[0].number

    def _close_by_hand(self) -> None:
        self._last_days[window := self._open_window()] = self._today
        self._cluster.call("CloseWindow", number=window, actor="eve")

    def _sign(self) -> None:
        if closed := list(self._model.closes):
            window, bank = self._random.choice(closed), self._random.choice((self._bank.name, *BANKS))
            self._signatures.sign(self._model, bank, window, self._last_days[window])

    def _begin_next_day(self) -> None:
        self._today += DAY
        self._cluster.set_time(datetime.combine(self._today, time(0, 0, 1), ZONE))
        if self._today.day == 1:
            self._note("close the month")
            self._last_days[self._open_window()] = self._today - DAY
            self._cluster.close_month()

    # -- staff's decisions ------------------------------------------------------

    def _resolve(self) -> None:
        """Assign or dismiss a waiting credit, not always wisely."""
        rows, listed = self._records.rows, checks.list_unmatched(self._cluster)
        waiting = [key for key, row in rows.items() if key in listed and row.entry.key.amount_minor > 0]
        waiting = [key for key in waiting if not rows[key].entry.order.payouts]
        for entry_id in self._random.sample(waiting, min(2, len(waiting))):
            row, state = rows[entry_id], listed[entry_id].state
            if state != pb.BANK_TRANSFER_STATE_REVERSAL and self._random.random() < 0.4:
                self._note("assignment", row)
                holders = [it for it in (*_CUSTOMERS, *FLOATS_MINOR) if it.endswith(f"@{self._bank.name}")]
                account = self._random.choice(holders)
                self._cluster.call("ResolveTransfer", id=entry_id, account=account, despite_reversal=True, **WHY)
                continue
            usual = {"cash paid in": "CASH_PAID_IN", "own money": "OWN_MONEY", "settlement": "SETTLEMENT"}
            self._dismiss(entry_id, usual.get(row.entry.kind) or self._random.choice(_DISPOSITIONS))
            if row.disposition == "SENT_BACK":
                self._bank.book(self._today, "sent back", row.entry.key.amount_minor)
            elif row.disposition == "DEPOSITED_BY_HAND":
                self._change("DEPOSIT", self._random.choice(self._bank.members), row.entry.key.amount_minor)

    def _change_disposition(self) -> None:
        rows = self._records.rows
        if dismissed := [
            entry_id for entry_id, row in rows.items() if row.disposition and row.entry.key.amount_minor > 0
        ]:
            self._dismiss(self._random.choice(dismissed), self._random.choice(_DISPOSITIONS))

    def _dismiss(self, entry_id: str, disposition: str) -> None:
        row = self._records.rows[entry_id]
        recalled = {other.entry.recalls for other in self._records.rows.values()}
        if disposition == "SETTLEMENT" and row.entry.kind == "returned by hand":
            self._refuse_mark(entry_id)
            return
        if disposition == "SETTLEMENT" and row.entry.kind == "recallable":
            # A dismissed credit keeps no name, so only a reference is sure to connect it with its recall.
            if not row.entry.key.reference:
                return
            if row.entry.key in recalled:
                self._refuse_mark(entry_id)
                return
        if not row.disposition:
            row.is_dismissed_after_recall = row.entry.key in recalled
        row.answers.append((self._cluster.now_us, disposition))
        self._note("dismissal", row)
        self._cluster.call(
            "ResolveTransfer", id=entry_id, disposition=f"TRANSFER_DISPOSITION_{disposition}", **WHY
        )

    # -- debts between the banks -------------------------------------------------
    # The real money moves before the settlement is recorded, or after it, or never.

    def _transfer_debts(self) -> None:
        """Let the banks pay most of the debts that are left in the closed windows."""
        for window in self._model.closes:
            for debt in self._cluster.call("GetWindow", number=window).window.debts:
                if (window, debt.debtor, debt.creditor) not in self._transferred and self._random.random() < 0.8:
                    self._transferred.add((window, debt.debtor, debt.creditor))
                    part_minor = self._random.choice((0, 0, 50))  # Some debts are paid in two parts.
                    for name, sign in (debt.debtor, -1), (debt.creditor, 1):
                        for amount_minor in part_minor, int(debt.amount_minor) - part_minor:
                            if name in self._banks and amount_minor:
                                self._banks[name].add(self._today, "settlement", sign * amount_minor)

    def _settle(self) -> None:
        """Settle the oldest window, or the oldest debt of one pair of banks. A kill may interrupt either."""
        if debts := self._cluster.call("GetPositions").open_debts:
            method, fields = "SettleWindow", {"number": debts[0].window}
            if self._random.random() < 0.5:
                chosen = self._random.choice(debts).debt
                pair = {chosen.debtor, chosen.creditor}
                due = next(it for it in debts if {it.debt.debtor, it.debt.creditor} == pair)
                method = "SettleDebt"
                fields = {"number": due.window, "debtor": due.debt.debtor, "creditor": due.debt.creditor}
            self._note("settlement", fields)
            self._cluster.commits_left = self._random.choice((None, self._random.randrange(8)))
            try:
                self._cluster.call(method, **fields, reference="a transfer", actor="eve")
            except Killed:
                self._note("killed settlement")

    def _mark_debits(self) -> None:
        """Mark the settlements among the debits. Also mark any other debit, or remove its mark."""
        debits = {key: row for key, row in self._records.rows.items() if row.entry.key.amount_minor < 0}
        chosen = {key for key, row in debits.items() if row.entry.kind == "settlement" and not row.disposition}
        chosen |= {*self._random.sample(list(debits), min(1, len(debits)))}
        for entry_id in sorted(chosen):
            row = debits[entry_id]
            if row.entry.kind in ("recall", "payout", "diverted payout") or row.entry.order.message_id:
                self._refuse_mark(entry_id)
            elif row.entry.kind != "payout file":
                self._note("marked settlement" if row.entry.kind == "settlement" else "wrong mark", row)
                self._dismiss(entry_id, "OTHER_DEBIT" if row.disposition == "SETTLEMENT" else "SETTLEMENT")

    def _refuse_mark(self, entry_id: str) -> None:
        self._note("refused mark", self._records.rows[entry_id])
        with pytest.raises(FailedPrecondition):
            self._cluster.call(
                "ResolveTransfer", id=entry_id, disposition="TRANSFER_DISPOSITION_SETTLEMENT", **WHY
            )

    # -- payouts ----------------------------------------------------------------
    # A backup follows each run and each resolution, so a recovery loses only what the statements said about them.

    def _pay_out(self) -> None:
        """Pay out some members. Their balances first get a last digit that no other entry has."""
        cluster, random, self._bank = self._cluster, self._random, self._banks[BANK]
        is_current = self._show_evidence()
        for account, iban in random.sample([*zip(MEMBERS, IBANS, strict=True)], random.randint(1, 3)):
            odd_minor = (3 - self._model.balances_minor()[account]) % 10
            self._change("DEPOSIT", account, 10 * random.randrange(10, 900) + odd_minor)
            cluster.request_payout(account.partition("@")[0], iban)
        is_stopped = self._clear_evidence()
        try:
            run = cluster.call("PlanPayoutRun", bank=BANK, actor="eve").run
        except FailedPrecondition as refusal:
            self._note("stopped run", refusal)
            assert is_stopped or not is_current, "nothing speaks against this run"
            return
        assert is_current is not False, "a run is planned although the statements are not current"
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

    def _show_evidence(self) -> bool | None:
        """Upload the statements, or confirm the account, or do neither.

        Return whether the statements are then current, or None if that depends on what an earlier step has done.
        """
        choice, yesterday = self._random.random(), self._today - DAY
        is_possible = self._recovered_on <= yesterday
        if choice < 0.6 and self._today >= self._first_day:
            is_imported = self._import([self._export(self._start)])
            self._check()
            return is_possible and (is_imported or None)
        records = self._records
        is_stale = not records.end or records.end.day < yesterday
        if choice < 0.85 and is_stale:
            balance_minor = self._bank.balance_minor(yesterday) if records.end else None
            is_right = is_possible and balance_minor in (None, records.balance_minor)
            checks.require_equal(self._cluster.confirm_account(balance_minor), is_right, "the confirmation")
            self._note("confirmed account" if is_right else "refused balance")
            if is_right:
                self._confirmed_on = self._today
                return True
        return None if is_possible and (not is_stale or self._confirmed_on == self._today) else False

    def _clear_evidence(self) -> bool:
        """Accept the recalls, gaps and diverted payouts as losses. Return whether another entry stops a run."""
        self._cluster.confirm_corrections()
        for entry in self._cluster.call("GetPayoutEvidence", bank=BANK).entries:
            row = self._records.rows[entry.id]
            if row.entry.kind == "recall":
                try:
                    self._cluster.call("ResolveTransfer", id=entry.id, keep_payouts=True, **WHY)
                except FailedPrecondition as refusal:  # The deposit of a top-up was interrupted.
                    checks.require_equal(refusal.reason, "RECALL_IN_PAYOUT", "the reason")
                    continue
            elif row.entry.kind == "diverted payout":
                loss_minor = entry.entry.amount_minor
                self._cluster.call("ResolveDebits", entry_ids=[entry.id], loss_minor=loss_minor, **WHY)
            else:
                continue
            row.answers.append((self._cluster.now_us, ""))
        return bool(self._cluster.call("GetPayoutEvidence", bank=BANK).entries)

    def _check_payout_movements(self) -> None:
        """Take the transactions since the last check that the test has not ordered for those of payouts."""
        known = self._ordered | {movement.id for movement in self._model.movements}
        new = {it.id for it in checks.read_movements(self._cluster) if not it.is_opening} - known
        self._model.payout_movements |= new
        self._ordered |= new
        self._check()

    def _return_payout(self) -> None:
        self._banks[BANK].return_payout(self._today)

    def _resolve_payout(self) -> None:
        """Resolve a payout that the bank has not sent, or whose return has been imported."""
        self._bank = self._banks[BANK]
        entries = (row.entry for row in self._records.rows.values() if row.entry.kind == "returned payout")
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
        self._moments_us, self._shipped_at_us = [self._cluster.now_us], self._cluster.now_us

    def _ship_log(self) -> None:
        self._cluster.ship_log()
        self._shipped, self._shipped_at_us = deepcopy(self._model), self._cluster.now_us

    def _go_back(self) -> None:
        """Return to the backup's records. Those of earlier deposits and dismissals stay, but no longer count."""
        self._change("DEPOSIT", MEMBERS[0], 99_900)  # This is what the thief has done.
        moment_us = max(self._random.choices(self._moments_us, k=2))
        self._signatures.recover(self._cluster.go_back(moment_us), moment_us)
        model, self._recovered_on = self._model, self._today
        model.movements = checks.read_movements(self._cluster)
        timely_marks = {key: mark for key, mark in model.cash_marks.items() if mark[0] <= moment_us}
        model.cash_marks = self._backed_up.cash_marks | timely_marks
        for name, records in self._backed_up.accounts.items():
            latest, model.accounts[name] = model.accounts[name], records
            is_started = records.keep_timely(latest, model.credited_ids(), moment_us)
            if not all(row.is_counted for row in records.rows.values()):
                self._note("step back that keeps a credit")
            if is_started and not records.end:
                records.first_day, records.opening_minor = latest.first_day, latest.opening_minor
                records.first_position = latest.first_position
                records.end = Cut(records.first_day - DAY, records.first_position)
        self._back_up()

    def _lose_log_tail(self) -> None:
        """Keep the later transactions, which the banks know. Only the gateway knew which of them were cash."""
        self._change("DEPOSIT", MEMBERS[0], 4000, is_cash=True)
        self._signatures.recover(self._cluster.lose_log_tail(), self._shipped_at_us)
        self._forgotten_through = self._recovered_on = self._today
        if self._model.credited_ids().difference(*(records.rows for records in self._shipped.accounts.values())):
            self._note("lost record of a credit")
        self._model.accounts, self._model.cash = self._shipped.accounts, self._shipped.cash
        self._model.cash_marks = self._shipped.cash_marks
        self._back_up()
