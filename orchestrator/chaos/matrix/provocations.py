"""Brings a process to a crash point: one function for each `orchestrator.chaos.crash_registry.Provocation`.

Each is a generator with up to three parts, separated by ``yield``. The first prepares the cluster before the
crash is ordered. The second brings the process to the point; the cluster may die meanwhile, so all its
requests may fail. The third, if there is one, does what an operator would do afterwards.
"""

import fcntl
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass

from interbank import ClientError, Outbox, OutboxItem, PaymentRequest, new_payment_id
from interbank.outbox_sender import lock_path
from nodes.core.validation import parse_payment_id
from orchestrator.chaos.crash_registry import Provocation
from orchestrator.chaos.matrix import calls
from orchestrator.chaos.matrix.ground import BANKS, PAYERS, SHELL_USER, Ground
from orchestrator.pki.certificates import ensure_certificates

_KILLS_MAX = 3
_NOTICED_WITHIN_S = 2.5
_FROZEN_S = 2.7
"""Longer than a payment may take (2 s), and than a bank waits before it asks about what it holds (1 s)."""
_POLL_S = 0.02
_A_DAY_AND_AN_HOUR_S = 25 * 3600

Steps = Iterator[None]


@dataclass(slots=True)
class Scene:
    """The circumstances of a crash: ``process`` is the victim, ``is_struck`` returns whether it has crashed."""

    ground: Ground
    process: str
    is_struck: Callable[[], bool]
    memo: str
    """Marks the payments of this scene's shell."""
    said: str = ""
    """The output of its shells."""

    @property
    def bank(self) -> str:
        """The bank that crashes; any bank if the victim is another process."""
        return self.process if self.process in BANKS else BANKS[0]

    @property
    def payment(self) -> str:
        """The line that pays in a shell."""
        return f'pay {PAYERS[0]}@{BANKS[1]} 1 from {BANKS[0]} memo "{self.memo}"'

    @property
    def node(self) -> str:
        """The node that crashes; a bank if the victim is not a node."""
        return self.process if self.process == "gateway" else self.bank

    def request(self) -> PaymentRequest:
        """Return a new payment of the shell's user."""
        accounts = f"{SHELL_USER}@{BANKS[0]}", f"{PAYERS[0]}@{BANKS[1]}"
        return PaymentRequest(new_payment_id(), *accounts, 100, "INR", self.memo)

    def wait_until_struck(self, within_s: float) -> bool:
        """Return whether the victim crashes within this time."""
        ends_s = time.monotonic() + within_s
        while not self.is_struck() and time.monotonic() < ends_s:
            time.sleep(_POLL_S)
        return self.is_struck()

    def shell(self, *lines: str, wait: str = "5s") -> None:
        """Run lines in a shell, which may crash."""
        options = [word for line in lines for word in ("-e", line)]
        self.said += self.ground.run("shell", "-u", SHELL_USER, "--wait", wait, *options, may_fail=True)


def provoke(provocation: Provocation, scene: Scene) -> Steps:
    """Return the steps of a provocation."""
    return _PROVOCATIONS[provocation](scene)


# -- payments run -------------------------------------------------------------------


def _load(_: Scene) -> Steps:
    yield


def _stream(scene: Scene) -> Steps:
    yield
    calls.pay_on_stream(scene.ground, SHELL_USER, [scene.request() for _ in range(50)])


# -- nodes come and go --------------------------------------------------------------


def _restart(scene: Scene) -> Steps:
    yield
    scene.ground.order("kill", scene.node)


def _stop(scene: Scene) -> Steps:
    yield
    scene.ground.order("restart", scene.node)


def _kill_bank(scene: Scene) -> Steps:
    yield
    scene.ground.order("kill", scene.bank)


def _kill_gateway(scene: Scene) -> Steps:
    yield
    # Kill it again if it was back before the bank noticed.
    for _ in range(_KILLS_MAX):
        scene.ground.order("kill", "gateway")
        if scene.wait_until_struck(_NOTICED_WITHIN_S):
            return


def _freeze_bank(scene: Scene) -> Steps:
    yield
    other = next(bank for bank in BANKS if bank != scene.process)
    scene.ground.order("pause", other, hold=True)
    scene.wait_until_struck(_FROZEN_S)
    scene.ground.order("resume", other)


def _rotate(scene: Scene) -> Steps:
    yield
    scene.ground.run("certs", "rotate", scene.node, may_fail=True)


# -- calls --------------------------------------------------------------------------


def _log_in_and_out(scene: Scene) -> Steps:
    yield
    with suppress(ClientError), scene.ground.connect(SHELL_USER) as client:
        client.log_out()


def _ask_the_impossible(scene: Scene) -> Steps:
    yield
    calls.ask_about_the_impossible(scene.ground, scene.bank)


def _resolve(scene: Scene) -> Steps:
    """Make a bank hold a payment of a future gateway epoch, as if the gateway's records were an old copy."""
    ground, payment_id = scene.ground, new_payment_id()
    ground.run("down")
    connection = sqlite3.connect(ground.folder.database(scene.bank))
    with connection:
        held = parse_payment_id(payment_id), PAYERS[0], 2**40, PAYERS[0], PAYERS[1], 1, "INR", 0
        connection.execute("INSERT INTO hold VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?)", held)
        connection.execute("UPDATE account SET held = held + 1 WHERE name = ?", (PAYERS[0],))
        connection.execute("UPDATE account SET incoming = incoming + 1 WHERE name = ?", (PAYERS[1],))
    connection.close()
    ground.run("up", may_fail=True)  # its exit code reports the payment in doubt
    words = "indoubt", "resolve", scene.bank, payment_id, "--abort", "--reason", scene.memo, "--by", "matrix"
    yield
    ground.run(*words, may_fail=True)
    yield
    ground.bring_back()
    # Settle what the crash kept from being written; settling twice has no effect.
    ground.run(*words, may_fail=True)


def _move(scene: Scene) -> Steps:
    yield
    calls.register_elsewhere(scene.ground, scene.bank)


def _say_late(scene: Scene) -> Steps:
    yield
    calls.send_too_late(scene.ground, scene.bank, scene.is_struck)


# -- shells -------------------------------------------------------------------------


def _pay_by_shell(scene: Scene) -> Steps:
    yield
    scene.shell(scene.payment)


def _pay_behind_another(scene: Scene) -> Steps:
    """Hold the lock of a shell that is sending: only one at a time may send."""
    with lock_path(Outbox(scene.ground.folder.outbox), SHELL_USER).open("a") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        yield
        scene.shell(scene.payment)


def _end_login(scene: Scene) -> Steps:
    """Log a shell in, then invalidate its token, then have it pay."""
    ground = scene.ground
    shell = ground.start("shell", "-u", SHELL_USER, "--wait", "5s", stdin=-1, stdout=-1, stderr=-3)
    assert shell.stdin is not None
    assert shell.stdout is not None
    shell.stdout.readline()
    ground.folder.token_key.unlink()
    list(ensure_certificates(ground.config))
    ground.run("restart", "gateway")
    yield
    with suppress(BrokenPipeError):
        shell.communicate(f"{scene.payment}\n", timeout=20.0)


def _wait_too_long(scene: Scene) -> Steps:
    """Leave a payment in the outbox that was saved more than a day ago."""
    _age(scene, Outbox(scene.ground.folder.outbox).save(SHELL_USER, scene.request()))
    yield
    scene.shell("outbox send")


def _wait_for_an_answer_too_long(scene: Scene) -> Steps:
    """Leave a payment in the outbox that was sent a day ago and may have happened, so the shell asks about it."""
    outbox = Outbox(scene.ground.folder.outbox)
    item = outbox.save(SHELL_USER, scene.request())
    outbox.mark_sent(item)
    _age(scene, item)
    yield
    scene.shell("outbox send")


def _age(scene: Scene, item: OutboxItem) -> None:
    with closing(sqlite3.connect(scene.ground.folder.outbox)) as connection, connection:
        aged = "UPDATE item SET saved_at = saved_at - ?1, sent_at = sent_at - ?1 WHERE payment_id = ?2"
        connection.execute(aged, (_A_DAY_AND_AN_HOUR_S, item.request.payment_id))


def _cancel(scene: Scene) -> Steps:
    """Cancel a queued payment in a shell that cannot send it, since the cluster is down."""
    scene.ground.run("down")
    request = scene.request()
    Outbox(scene.ground.folder.outbox).save(SHELL_USER, request)
    yield
    scene.shell(f"outbox cancel {request.payment_id}", wait="100ms")


# -- the cluster --------------------------------------------------------------------


def _up(scene: Scene) -> Steps:
    scene.ground.run("down")
    yield
    scene.ground.run("up", may_fail=True)


def _first_up(scene: Scene) -> Steps:
    scene.ground.run("down", "--wipe", "--yes")
    yield
    scene.ground.run("up", may_fail=True)


def _down(scene: Scene) -> Steps:
    yield
    scene.ground.run("down", may_fail=True)


def _wipe(scene: Scene) -> Steps:
    scene.ground.run("up")
    yield
    scene.ground.run("down", "--wipe", "--yes", may_fail=True)
    yield
    # The same command completes an interrupted wipe.
    scene.ground.run("down", "--wipe", "--yes")


_PROVOCATIONS: dict[Provocation, Callable[[Scene], Steps]] = {
    Provocation.LOAD: _load,
    Provocation.STREAM: _stream,
    Provocation.RESTART: _restart,
    Provocation.STOP: _stop,
    Provocation.BANK_KILLED: _kill_bank,
    Provocation.GATEWAY_KILLED: _kill_gateway,
    Provocation.BANK_FROZEN: _freeze_bank,
    Provocation.LOGIN: _log_in_and_out,
    Provocation.CONTRADICTION: _ask_the_impossible,
    Provocation.RESOLUTION: _resolve,
    Provocation.MOVE: _move,
    Provocation.LATE: _say_late,
    Provocation.ROTATION: _rotate,
    Provocation.SHELL: _pay_by_shell,
    Provocation.SHELL_BEHIND: _pay_behind_another,
    Provocation.SHELL_TOKEN: _end_login,
    Provocation.SHELL_EXPIRED: _wait_too_long,
    Provocation.SHELL_OVERDUE: _wait_for_an_answer_too_long,
    Provocation.SHELL_CANCEL: _cancel,
    Provocation.UP: _up,
    Provocation.FIRST_START: _first_up,
    Provocation.DOWN: _down,
    Provocation.WIPE: _wipe,
}
