"""What staff do about cash: they count the drawers, and mark rescued transactions from their receipts."""

from collections.abc import Callable
from random import Random

from tests.simulation.books.checks import require_equal
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.history import WHY
from tests.simulation.books.model import FLOATS_MINOR, Model


class CashOffice:
    """``ordered`` collects the IDs of the transactions, and ``receipts`` those that were really paid in cash."""

    def __init__(self, cluster: Cluster, random: Random, note: Callable[..., None], ordered: set[str]) -> None:
        self._cluster, self._random, self._note, self._ordered = cluster, random, note, ordered
        self.receipts = set[str]()

    def hand_in(self, model: Model, cashier: str) -> None:
        """Count a drawer, and perhaps write off a difference. After a kill, send the same request again."""
        random, cluster = self._random, self._cluster
        drawer_minor = FLOATS_MINOR[cashier] - model.balances_minor()[cashier]
        counted_minor = random.choice((drawer_minor, drawer_minor - 450, drawer_minor + 70, 0))
        write_off_minor = random.choice((0, 1, 1)) * (drawer_minor - counted_minor)
        if not (counted_minor or write_off_minor):
            return
        [drawer] = cluster.call("ListDrawers", user=cashier.partition("@")[0]).drawers
        require_equal(drawer.cash_minor, drawer_minor, f"the drawer of {cashier}")
        request = {"account": cashier, "previous_id": drawer.last_hand_in.transaction_id, **WHY}
        request |= {"amount_minor": counted_minor, "write_off_minor": write_off_minor}
        cluster.commits_left = random.choice((None, random.randrange(8)))
        try:
            cluster.call("HandInCash", **request)
            cluster.call("ListDrawers")  # The bank may die just after the answer, while it posts.
        except Killed:
            self._note("killed hand-in")
        done = cluster.call("HandInCash", **request)
        self._ordered |= {done.payment.transaction_id, done.write_off.transaction_id}
        if write_off_minor:
            self._note("write-off", request)
            model.write_offs.add(done.write_off.transaction_id)
        [drawer] = cluster.call("ListDrawers", user=cashier.partition("@")[0]).drawers
        require_equal(drawer.cash_minor, drawer_minor - counted_minor - write_off_minor, "what is left")

    def mark_rescued(self, model: Model) -> None:
        """Require that all cash whose mark is lost is listed. Mark it, and sometimes get one answer wrong."""
        listed, token = dict[str, bool](), ""
        while True:
            page = self._cluster.call("ListRescued", page_token=token)
            listed |= {transaction.transaction_id: transaction.is_cash for transaction in page.transactions}
            if not (token := page.next_page_token):
                break
        kept = {movement.id for movement in model.movements}
        require_equal((self.receipts & kept) - model.cash - listed.keys(), set(), "the unlisted cash")
        require_equal(listed, {key: model.is_cash(key) for key in listed}, "the marks")
        answers = {key: (key in self.receipts) != (self._random.random() < 0.1) for key in listed}
        for is_cash in True, False:
            if ids := [key for key in listed if answers[key] == is_cash != listed[key]]:
                self._note("cash marked again" if is_cash else "cash mark removed", ids)
                self._cluster.call("MarkCash", transaction_ids=ids, is_cash=is_cash, **WHY)
                model.cash_marks |= dict.fromkeys(ids, (self._cluster.now_us, is_cash))
