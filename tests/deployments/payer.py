"""An outside client that pays throughout a test and remembers every answer. It runs paying.py."""

import json
import time
from collections import Counter
from dataclasses import dataclass

from tests.deployments.rig import CLIENT, Host
from tests.support.logs import read_lines

_PROGRAM = "/opt/payer/.venv/bin/python -P /recipes/paying.py"


@dataclass(frozen=True)
class Answer:
    """What the client was told about one payment. The times are seconds since the epoch."""

    key: str
    sent: float
    answered: float
    outcome: str
    """One of "committed", "declined" and "error"."""
    reason: str
    may_have_moved: bool


def contradictions(answers: list[Answer], committed: set[str]) -> list[Answer]:
    """Return the answers that were false, given the keys of the payments that the gateway reports as committed."""
    lost = [answer for answer in answers if answer.outcome == "committed" and answer.key not in committed]
    return lost + [answer for answer in answers if not answer.may_have_moved and answer.key in committed]


class Payer:
    """Pays 0.01 from alice@ICICI to bob@HDFC twice a second, with the client library of the release `CLIENT`.

    The state is in the rig's shared directory under ``name``, so each cluster needs a name of its own.
    """

    def __init__(self, host: Host, name: str = "payer") -> None:
        self._host = host
        self._cwd = f"/share/payers/{name}"
        self._folder = host.rig.share / "payers" / name
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / "answers").touch()

    def trust(self, host: Host, certs: str) -> None:
        """Copy the client's files from the directory ``certs`` of a host. A running payer reloads them."""
        files = "ca/ca.crt ca/revoked.json client/shell.crt client/shell.key"
        host.run(f"rsync -RLp --delay-updates --ignore-missing-args {files} {self._cwd}/certs/", cwd=certs)

    def start(self, address: str, timeout: float = 5) -> None:
        """Start or restart paying through a gateway. The client retries each payment for ``timeout`` seconds."""
        self.stop()
        if self._host.attempt("test -e /opt/payer/.venv").returncode:
            self._host.install(CLIENT, "/opt/payer")
        (self._folder / "address").write_text(address)
        (self._folder / "stop").unlink()
        self._host.run(f"exec 9> running; flock 9; setsid -f {_PROGRAM} pay {timeout} >> log 2>&1", self._cwd)

    def stop(self) -> None:
        """Wait for the answer to the current payment, and send no more."""
        self._host.run("touch stop; flock running true", self._cwd)

    def answers(self, since: float = 0.0) -> list[Answer]:
        """Return the answers to the payments that were sent at the time ``since`` or later."""
        lines = read_lines(self._folder / "answers")
        return [answer for line in lines if (answer := Answer(**line)).sent >= since]

    def wait_for_commit(self, timeout: float = 120) -> float:
        """Wait until a payment that is sent from now on commits, and return the time of its answer."""
        start = time.time()
        while time.time() < start + timeout:
            for answer in self.answers(start):
                if answer.outcome == "committed":
                    return answer.answered
            time.sleep(0.25)
        log = (self._folder / "log").read_text()[-2000:]
        raise AssertionError(f"no payment committed in {timeout} s: {self.answers(start)[-3:]}\n{log}")

    def verify(self, *, balances: bool = True) -> Counter[str]:
        """Stop, check every answer against the gateway and the banks, and return the number of each outcome.

        Pass ``balances=False`` if somebody else has used one of the two accounts since the first start.
        """
        self.stop()
        answers = self.answers()
        report = json.loads(self._host.until(f"{_PROGRAM} report", cwd=self._cwd))
        committed = set(report["committed"])
        false = contradictions(answers, committed)
        assert not false, f"the gateway contradicts {len(false)} answers: {false[:5]}"
        assert committed, "the gateway has no committed payment"
        if balances:
            changes = report["changes_minor"]
            assert changes == [-len(committed), len(committed)], f"{len(committed)} payments moved {changes}"
        return Counter(answer.outcome for answer in answers)
