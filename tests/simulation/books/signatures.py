"""Signs closed windows, and requires that a signed page never changes, unless a recovery names it as lost."""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from random import Random
from typing import NamedTuple

import pytest

from interbank.v1.reconciliation_pb2 import GetReconciliationResponse
from nodes.recovery.result import RecoveryResult
from nodes.rpc.errors import FailedPrecondition
from tests.simulation.books import checks
from tests.simulation.books.cluster import Cluster, Killed
from tests.simulation.books.model import ZONE, Model


class Printout(NamedTuple):
    """A page as it was shown for signing, and a time just after the signature."""

    page: GetReconciliationResponse
    at_us: int


class Signatures:
    """The printouts of the signed windows, by bank and window. ``note`` counts an event."""

    def __init__(self, cluster: Cluster, random: Random, note: Callable[..., None]) -> None:
        self._cluster, self._random, self._note = cluster, random, note
        self._printouts: dict[tuple[str, int], Printout] = {}

    def sign(self, model: Model, bank: str, window: int, last_day: date) -> None:
        """Try to sign a closed window, which needs the statements up to its last day, and no later signature."""
        cluster, records = self._cluster, model.accounts.get(bank)
        page = cluster.call("GetReconciliation", bank=bank, window=window)
        order = {"bank": bank, "window": window, "allow_unresolved": True, "actor": "eve"}
        if (bank, window) in self._printouts:
            self._note("second signature", (bank, window))
            with suppress(FailedPrecondition):
                fingerprint = page.present.fingerprint or page.fingerprint
                assert cluster.call("SignReconciliation", fingerprint=fingerprint, **order).replayed
            return
        is_late = any(signer == bank and number > window for signer, number in self._printouts)
        if is_late or (records is not None and not (records.end and records.end.day >= last_day)):
            self._note("refused signature", (bank, window))
            with pytest.raises(FailedPrecondition):
                cluster.call("SignReconciliation", fingerprint=page.fingerprint, **order)
            return
        self._note("signature", (bank, window))
        cluster.commits_left = self._random.choice((None, None, 0, 1))
        try:
            cluster.call("SignReconciliation", fingerprint=page.fingerprint, **order)
        except Killed:
            self._note("killed signature")
            cluster.call("SignReconciliation", fingerprint=page.fingerprint, **order)
        page.ClearField("obstacles")
        page.signature.signed_by = "eve"
        page.signature.date = str(datetime.fromtimestamp(cluster.now_us // 1_000_000, ZONE).date())
        self._printouts[bank, window] = Printout(page, cluster.now_us)

    def check(self, bank: str, window: int) -> None:
        """Require that a window is signed only if it has a printout, and that its page then equals that."""
        page = self._cluster.call("GetReconciliation", bank=bank, window=window)
        if printout := self._printouts.get((bank, window)):
            if page.HasField("present"):
                self._note("change after a signature", (bank, window))
                assert page.present.lines != page.lines, "a change is reported, but no line differs"
                page.ClearField("present")
            checks.require_equal(page, printout.page, f"the signed window {window} of {bank}")
        else:
            assert not page.HasField("signature"), f"nobody has signed window {window} of {bank}"

    def recover(self, result: RecoveryResult, kept_until_us: int) -> None:
        """Require that a recovery has kept the signatures up to a time, and has named each later one."""
        lost = [key for key, printout in self._printouts.items() if printout.at_us > kept_until_us]
        named = result.step_back.lost_signatures if result.step_back else result.gateway.unsigned
        if result.step_back:
            checks.require_equal(len(named), len(lost), "the number of lost signatures")
        for bank, window in lost:
            self._note("lost signature", (bank, window))
            del self._printouts[bank, window]
            assert any(_names(text, bank, window) for text in named), f"{named} lacks window {window} of {bank}"
        for bank, window in self._printouts:
            self._note("signature that survives a recovery", (bank, window))
            self.check(bank, window)


def _names(text: str, bank: str, window: int) -> bool:
    match = re.search(rf"window (\d+)( and any later one)?\)? at {bank}\b", text)
    return bool(match) and (int(match[1]) <= window if match[2] else int(match[1]) == window)
