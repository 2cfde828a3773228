"""The shell's commands and its session, run against a fake gateway."""

import queue
from datetime import UTC, datetime

from interbank import Outbox, TransactionResult
from orchestrator.shell.commands import Interpreter, execute
from orchestrator.shell.parser import Queued, parse
from orchestrator.shell.rendering import render_payment
from orchestrator.shell.session import Passwords, ShellSession
from tests.support.client_samples import client_with
from tests.support.fake_gateway import FakeGateway


class Shell:
    def __init__(
        self,
        path,
        gateway=None,
        *,
        is_json=False,
        is_interactive=False,
        passwords=None,
        answers=(),
        prompt=None,
        **options,
    ):
        self.gateway = gateway or FakeGateway()
        passwords = passwords or Passwords("alice123")
        self.session = ShellSession(
            self.gateway, Outbox(path / "outbox.db"), "INR", passwords=passwords, **options
        )
        given = iter(answers)
        self.confirm = lambda: "y"
        self.interpreter = Interpreter(
            self.session,
            banks=("HDFC", "ICICI", "SBI"),
            is_json=is_json,
            is_interactive=is_interactive,
            prompt=prompt or (lambda question: self.confirm() if "[y/N]" in question else next(given)),
        )

    def run(self, *lines, keep_going=False):
        self.interpreter.run_lines(lines, keep_going=keep_going)
        return self.interpreter.exit_code

    def close(self):
        self.gateway.hold.set()
        self.session.close()


PAY = "pay bob@HDFC 1 from ICICI"


def view(kind, payer="alice@ICICI", payee="bob@HDFC", amount_minor=500, outcome="committed", **more):
    now, direction = datetime.now(UTC), "outgoing" if payer.startswith("alice") else "incoming"
    reason = "already_voided" if outcome == "declined" else ""
    fields = "id", payer, payee, amount_minor, "INR", "", outcome, reason, direction, now, now, kind
    return TransactionResult(*fields, transaction_id="txn_id", **more)


DEADLINE_S = 10.0


class SessionDriver:
    """A shell at a fake gateway. ``outcomes`` receives the payments that become final in the background."""

    def __init__(self, path, gateway=None, sends_at_login=True, **passwords):
        self.gateway = gateway or FakeGateway()
        self.outbox = Outbox(path / "outbox.db")
        self.outcomes = queue.Queue()
        self.session = ShellSession(
            self.gateway,
            self.outbox,
            "INR",
            passwords=Passwords(**(passwords or {"known": "alice123"})),
            sends_at_login=sends_at_login,
        )
        self.session.pending.on_final = self.outcomes.put

    def do(self, line):
        try:
            command = parse(line)
            if isinstance(command, Queued):
                return render_payment(*self.session.pay(command))
            return execute(self.session, command)
        finally:
            self.session.pending.release_current()

    def item(self, line):
        return self.do(line).payments[0]

    def text(self, line):
        return "\n".join(self.do(line).lines)

    def next_outcome(self):
        return self.outcomes.get(timeout=DEADLINE_S)

    def close(self):
        self.gateway.hold.set()
        self.session.close()


def shell_with(path, *responses, **options):
    """Return alice's shell on a real client, whose calls after the login get these responses."""
    client, gateway = client_with(*responses), FakeGateway()
    client.login, client.hold = gateway.login, gateway.hold
    shell = Shell(path, client, **options)
    shell.run("login alice")
    return shell
