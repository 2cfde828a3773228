"""Plays the incidents that could pay somebody twice: recalls, returns, moved entries and stale statements.

Unlike those of `play`, these staff decide correctly about whatever the cluster lists, because they look into their
online banking. They upload carelessly, though, and accept any correction. The cluster must do the rest.
"""

from collections.abc import Callable
from datetime import date, datetime, time
from random import Random

from interbank.v1 import bank_statement_pb2 as pb
from nodes.rpc.errors import FailedPrecondition
from tests.simulation.books import checks
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.entitlements import Entitlements, Transfer
from tests.simulation.books.history import FIRST_DAY, IBANS, WHY, History
from tests.simulation.books.model import BANK, CURRENCY, DAY, STALLS, ZONE, File, Payout
from tests.simulation.books.real_bank import MEMBERS, RealBank

_STEPS_PER_DAY = 6
_DAYS_MOVED_MAX = 12


class Incidents(History):
    """One history, which `Entitlements` judges."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._bank, self._model = RealBank(random), Entitlements()
        self._has_numbers = random.random() < 0.5
        self._downloads: list[File] = []
        """The bank's daily files, which keep the dates of their time even if the bank moves an entry later."""
        self._uploaded: set[date] = set()
        self._frozen: set[str] = set()
        self._recovered_on = date.min
        self._run_totals_minor: set[int] = set()
        self._steps: dict[Callable[[], None], float] = {
            self._send: 6,
            self._send_beside_equal_fee: 1,
            self._recall: 1.5,
            self._move_entry: 1,
            self._buy: 1,
            self._freeze_or_unfreeze: 1.5,
            self._deposit_before_first_statement: 1,
            self._upload_days: 5,
            self._upload_period: 2,
            self._resolve: 4,
            self._pay_out: 2,
            self._restart: 0.2,
            self._go_back: 0.3,
        }

    def run(self, days: int) -> None:
        """Play the days, and end when staff have imported and resolved everything, and have paid everybody out."""
        for account in *MEMBERS, STALLS[0]:
            name = account.partition("@")[0]
            merchant = {"name": name} if account in STALLS else None
            self._cluster.add_user(name, accounts=[{"bank": BANK}], merchant=merchant, **WHY)
        self._cluster.back_up()
        for _ in range(days):
            for hour in sorted(self._random.sample(range(24), _STEPS_PER_DAY)):
                self._cluster.set_time(datetime.combine(self._today, time(hour, 30), ZONE))
                self._take_step(self._steps)
                self._check()
            self._downloads.append(self._download(self._today, self._today))
            self._today += DAY
        self._cluster.set_time(datetime.combine(self._today, time(9), ZONE))
        self._catch_up()
        assert self._try_run(), "the payouts stay blocked, although staff have resolved everything"
        self._model.check_everybody_has_her_money(MEMBERS)

    def _check(self) -> None:
        self._model.movements = checks.read_movements(self._cluster)
        self._model.check_nobody_has_money_twice()

    def _catch_up(self) -> None:
        self._note("catch up")
        if not self._has_started():
            self._import([self._download(self._today, self._today)])
        assert self._import([self._download(FIRST_DAY, self._today)]), "the whole account is refused"
        for _ in range(3):  # A dismissal can reopen a reversal.
            for entry_id in checks.list_unmatched(self._cluster):
                self._decide(entry_id, is_final=True)
        checks.require_equal(checks.list_unmatched(self._cluster), {}, "the entries that are left")
        self._confirm_corrections()

    # -- members, and the real bank ---------------------------------------------

    def _send(self) -> Transfer:
        amount_minor = 1001 + 10 * len(self._model.transfers)
        transfer = Transfer(self._random.choice(MEMBERS), amount_minor, self._today)
        self._model.transfers[amount_minor] = transfer
        self._bank.add(self._today, "top-up", amount_minor, transfer.member)
        self._note("transfer", transfer)
        return transfer

    def _send_beside_equal_fee(self) -> None:
        """Book entries that cancel, so that the balances may not show that their day has been skipped."""
        self._bank.add(self._today, "fee", -self._send().amount_minor)

    def _recall(self) -> None:
        standing = [it for it in self._model.transfers.values() if not (it.is_recalled or it.is_sent_back)]
        if standing:
            transfer = self._random.choice(standing[-6:])
            transfer.recalled_on, kind = self._today, self._random.choice(("recall", "unmarked recall"))
            self._bank.add(self._today, kind, -transfer.amount_minor, transfer.member)
            self._note(kind, transfer)

    def _move_entry(self) -> None:
        """Let the bank give a transfer another date in all later downloads.

        A transfer that staff have deposited by hand stays, because no record of the cluster could reveal it.
        """
        first = max(FIRST_DAY, self._today - _DAYS_MOVED_MAX * DAY)
        transfers = (it for it in self._model.transfers.values() if it.day >= first)
        if movable := [it for it in transfers if not (it.is_recalled or it.is_deposited_by_hand)]:
            transfer, day = self._random.choice(movable), self._some_day(first, self._today)
            transfer.is_moved = True
            self._bank.move(transfer.amount_minor, day)
            self._note("moved entry", (transfer, str(day)))

    def _buy(self) -> None:
        member = self._random.choice(MEMBERS)
        order = {"payment_id": self._new_id(), "amount_minor": 500, "currency": CURRENCY}
        session = self._cluster.log_in(member.partition("@")[0])
        self._cluster.call("Pay", by=session, payer_account=member, payee_account=STALLS[0], **order)

    # -- staff ------------------------------------------------------------------

    def _change(self, kind: str, account: str, amount_minor: int = 0) -> None:
        order = {"payment_id": self._new_id(), "kind": f"TRANSACTION_KIND_{kind}", "account": account}
        order |= {"amount_minor": amount_minor, "currency": CURRENCY}
        self._cluster.call("ChangeAccount", actor="eve", memo="a test", **order)
        self._check()

    def _freeze_or_unfreeze(self) -> None:
        if self._frozen:
            self._unfreeze(*self._frozen)
        else:
            self._frozen.add(member := self._random.choice(MEMBERS))
            self._change("FREEZE", member)

    def _unfreeze(self, member: str) -> None:
        if member in self._frozen:
            self._frozen.remove(member)
            self._change("UNFREEZE", member)

    def _deposit_by_hand(self, transfer: Transfer) -> None:
        self._unfreeze(transfer.member)
        transfer.is_deposited_by_hand = True
        self._change("DEPOSIT", transfer.member, transfer.amount_minor)

    def _deposit_before_first_statement(self) -> None:
        if not self._uploaded:
            for transfer in self._model.transfers.values():
                if not (transfer.is_deposited_by_hand or transfer.is_recalled) and self._random.random() < 0.5:
                    self._deposit_by_hand(transfer)

    def _resolve(self) -> None:
        listed = list(checks.list_unmatched(self._cluster))
        for entry_id in self._random.sample(listed, min(3, len(listed))):
            self._decide(entry_id)

    def _decide(self, entry_id: str, *, is_final: bool = False) -> None:
        """Resolve a listed entry as the guide says."""
        if not (listed := checks.list_unmatched(self._cluster).get(entry_id)):
            return
        model = self._model
        if listed.payout_reference:
            self._explain_debit(listed)
            return
        transfer = model.transfers[listed.entry.amount_minor]
        self._note("decision", (listed.entry.booking_date, pb.BankTransferState.Name(listed.state), transfer))
        if not listed.entry.is_credit:
            self._dismiss_recall(entry_id, transfer)
        elif model.deposits_of(transfer):
            self._dismiss(entry_id, "DEPOSITED_BY_HAND" if transfer.is_deposited_by_hand else "OWN_MONEY")
        elif transfer.is_sent_back or transfer.is_recalled:
            self._dismiss(entry_id, "SENT_BACK")
        elif is_final or self._random.random() < 0.5:
            self._credit(listed, transfer)
        elif self._random.random() < 0.7:
            self._note(f"sent back, {'declined' if listed.state == pb.BANK_TRANSFER_STATE_DECLINED else 'listed'}")
            transfer.is_sent_back = True
            self._bank.add(
                self._today, "sent back", -transfer.amount_minor, self._random.choice(("", transfer.member))
            )
            if self._random.random() < 0.7:  # Otherwise, staff forget to say so, and the transfer stays listed.
                self._dismiss(entry_id, "SENT_BACK")
        else:
            self._deposit_by_hand(transfer)
            self._dismiss(entry_id, "DEPOSITED_BY_HAND")
        self._check()

    def _explain_debit(self, listed: pb.BankTransfer) -> None:
        """Accept what looks like a second payout. The bank makes none, so another debit must equal a run."""
        others = {-entry.key.amount_minor for entry in self._bank.entries if entry.kind in ("fee", "sent back")}
        assert others & self._run_totals_minor, f"nothing is wrong with {listed}"
        self._cluster.call("ResolveDebits", entry_ids=[listed.id], loss_minor=listed.entry.amount_minor, **WHY)

    def _dismiss_recall(self, entry_id: str, transfer: Transfer) -> None:
        """Dismiss a debit, and require that the member has then given back as much of it as she could."""
        cluster, model, member = self._cluster, self._model, transfer.member
        for listed in checks.list_unmatched(cluster).values():
            if listed.state == pb.BANK_TRANSFER_STATE_MATCHED:  # Its interrupted deposit may be in the way.
                self._decide(listed.id, is_final=True)
        is_due = bool(model.deposits_of(transfer)) and not transfer.is_reclaimed
        before_minor = model.balance_minor(member)
        due_minor = min(transfer.amount_minor, before_minor) if is_due else 0
        answer = {"keep_payouts": True}
        if due_minor:
            self._unfreeze(member)
            if self._random.random() < 0.3:
                self._change("WITHDRAWAL", member, due_minor)
            else:
                answer = {"take_back_account": member, "take_back_minor": transfer.amount_minor}
        try:
            self._call_through_kill("ResolveTransfer", pb.ResolveTransferRequest(id=entry_id, **WHY))
            event = "recall taken back by its dismissal"
        except FailedPrecondition as refusal:
            checks.require_equal(refusal.reason, "RECALL_IN_PAYOUT", "the reason")
            try:
                cluster.call("ResolveTransfer", id=entry_id, **answer, **WHY)
            except FailedPrecondition:  # A payout may hold the rest.
                cluster.call("ResolveTransfer", id=entry_id, **answer | {"take_back_minor": due_minor}, **WHY)
            event = "recall taken back with an answer"
        self._check()
        checks.require_equal(before_minor - model.balance_minor(member), due_minor, f"what {transfer} takes back")
        if due_minor:
            self._note(event)
        if is_due:
            model.written_off_minor[member] += transfer.amount_minor - due_minor
            transfer.is_reclaimed = True

    def _credit(self, listed: pb.BankTransfer, transfer: Transfer) -> None:
        self._unfreeze(transfer.member)
        decision = {"id": listed.id, "account": transfer.member}
        if debits := self._cluster.call("ListUnmatchedTransfers", id=listed.id).recalled:
            members = {self._model.transfers[debit.entry.amount_minor].member for debit in debits}
            checks.require_equal(members, {transfer.member}, "whose debits question the transfer")
            self._cluster.call("ResolveTransfer", **decision, despite_reversal=True, **WHY)
        elif listed.state in (pb.BANK_TRANSFER_STATE_DECLINED, pb.BANK_TRANSFER_STATE_LISTED):
            self._cluster.call("ResolveTransfers", transfers=[decision], **WHY)
        else:
            self._cluster.call("ResolveTransfer", **decision, **WHY)

    def _dismiss(self, entry_id: str, disposition: str) -> None:
        self._cluster.call(
            "ResolveTransfer", id=entry_id, disposition=f"TRANSFER_DISPOSITION_{disposition}", **WHY
        )

    # -- statements -------------------------------------------------------------

    def _download(self, first: date, last: date) -> File:
        return self._bank.export(self._bank.start_of(first), self._bank.end_of(last))

    def _has_started(self) -> bool:
        return any(account.first_date for account in self._cluster.call("ListUnmatchedTransfers").accounts)

    def _upload_days(self) -> None:
        """Upload some daily files, one by one or together. New files are likelier, but any order is possible."""
        new = [file for file in self._downloads if file.end.day not in self._uploaded]
        choice = self._random.choice((new[:3], new[-3:], new, self._downloads))
        files = self._random.sample(choice, min(self._random.randint(1, 3), len(choice)))
        if self._random.random() < 0.3:
            self._import(sorted(files, key=lambda file: file.end), is_daily=True)
        else:
            for file in files:
                self._import([file], is_daily=True)

    def _upload_period(self) -> None:
        first = self._some_day(FIRST_DAY, self._today)
        self._import(
            [self._download(first, self._random.choice((self._some_day(first, self._today), self._today)))]
        )

    def _import(self, files: list[File], *, is_daily: bool = False) -> bool:
        """Import an upload, with the correction that its refusal proposes. Return whether it was accepted."""
        entries = [entry for file in files for entry in file.entries]
        by_hand = {it.amount_minor for it in self._model.transfers.values() if it.is_deposited_by_hand}
        if not files or (not self._has_started() and self._precedes(files[0], by_hand)):
            return False
        request = pb.ImportStatementRequest(statement=self._bank.encode(files), actor="eve")
        if is_daily and self._has_numbers:
            for part, file in zip(request.statement.parts, files, strict=True):
                part.sequence_number = (file.end.day - FIRST_DAY).days + 1
        days = [f"{file.start.day}..{file.end.day}" for file in files]
        preview = self._cluster.call("PreviewStatement", statement=request.statement)
        if preview.HasField("refusal"):
            if not preview.refusal.is_correctable or (is_daily and self._random.random() < 0.5):
                self._note("refused upload", (days, preview.refusal.message))
                return False
            request.correction.difference_minor = preview.refusal.difference_minor
            request.correction.reason = "the bank has no better file"
            preview = self._cluster.call(
                "PreviewStatement", statement=request.statement, correction=request.correction
            )
        self._note("corrected upload" if request.HasField("correction") else "accepted upload", days)
        if files[0].end.day < max(self._uploaded, default=FIRST_DAY) and files[0].end.day not in self._uploaded:
            self._note("older day after a newer one")
        for stated, transfer in zip(request.statement.entries, preview.transfers, strict=True):
            if transfer.state == pb.BANK_TRANSFER_STATE_MATCHED:
                stated.account = transfer.entry.account
        self._call_through_kill("ImportStatement", request)
        self._uploaded |= {file.end.day for file in files}
        for entry in entries:
            if entry.kind in ("recall", "unmarked recall"):
                self._model.transfers[-entry.key.amount_minor].is_recall_known = True
        self._check()
        return True

    def _precedes(self, file: File, amounts_minor: set[int]) -> bool:
        """Return whether a first statement would break the guide's rule to begin after all deposits by hand."""
        later = [entry for other in self._downloads if other.end >= file.start for entry in other.entries]
        later += self._bank.entries[self._bank.start_of(file.start.day).position :]
        return any(entry.key.amount_minor in amounts_minor for entry in (*file.entries, *later))

    def _call_through_kill(self, method: str, request) -> None:
        if self._random.random() < 0.15:
            self._cluster.commits_left = self._random.randrange(6)
        try:
            self._cluster.call(method, request)
        except Killed:
            self._note("killed upload" if method == "ImportStatement" else "killed dismissal")
            self._cluster.call(method, request)

    # -- payouts ----------------------------------------------------------------

    def _pay_out(self) -> None:
        """Prepare a run as the guide says, or else try it with whatever has been uploaded."""
        if (choice := self._random.random()) < 0.4:
            self._import([self._download(FIRST_DAY, self._today)])
        elif choice < 0.7:
            balance_minor = self._bank.balance_minor(self._today - DAY) if self._has_started() else None
            self._note("confirmed account" if self._cluster.confirm_account(balance_minor) else "refused balance")
        self._confirm_corrections()
        self._try_run(meanwhile=self._random.choice((self._upload_days, self._upload_period, self._check)))

    def _confirm_corrections(self) -> None:
        if all(it.is_recall_known for it in self._model.transfers.values() if it.is_recalled):
            for _ in range(self._cluster.confirm_corrections()):
                self._note("confirmed correction")

    def _try_run(self, meanwhile: Callable[[], None] = lambda: None) -> bool:
        """Pay out every member who has money, and return False if the cluster stops that."""
        cluster, model = self._cluster, self._model
        payees = [it for it in zip(MEMBERS, IBANS, strict=True) if model.balance_minor(it[0])]
        if not (payees := [it for it in payees if it[0] not in self._frozen]):
            return True
        for member, iban in payees:
            cluster.request_payout(member.partition("@")[0], iban)
        try:
            run = cluster.call("PlanPayoutRun", bank=BANK, actor="eve").run
            meanwhile()
            cluster.start_run(run.id)
        except FailedPrecondition as refusal:
            self._note("run stopped by a recall" if model.find_unanswered_recalls() else "run stopped", refusal)
            if not cluster.call("GetPayoutEvidence", bank=BANK).statements.is_current:
                self._note("run stopped by stale statements")
            return False
        assert not model.find_unanswered_recalls(), f"a run ignores {model.find_unanswered_recalls()}"
        assert not (unseen := model.find_unseen_recalls(self._today)), f"a run on stale statements pays {unseen}"
        assert self._recovered_on < self._today, "a run has started on the day of a recovery"
        self._note("paid run")
        cluster.call("DownloadPayoutFile", run_id=run.id, actor="eve")
        payouts = [it for it in cluster.call("ListPayouts", run_id=run.id).payouts if not it.left_out]
        for it in sorted(payouts, key=lambda payout: payout.account):
            self._bank.send(self._today, Payout(it.id, it.end_to_end_id, it.iban, it.amount_minor))
            model.paid_out_minor[it.account] += it.amount_minor
        self._run_totals_minor.add(sum(payout.amount_minor for payout in payouts))
        cluster.back_up()
        self._check()
        return True

    # -- faults -----------------------------------------------------------------

    def _restart(self) -> None:
        self._cluster.restart()

    def _go_back(self) -> None:
        """Undo only what a thief has just done."""
        moment_us = self._cluster.now_us
        order = {"payment_id": self._new_id(), "amount_minor": 99_900, "currency": CURRENCY, "account": STALLS[0]}
        self._cluster.call("ChangeAccount", actor="eve", memo="theft", kind="TRANSACTION_KIND_DEPOSIT", **order)
        self._cluster.go_back(moment_us)
        self._recovered_on = self._today
        self._cluster.back_up()
