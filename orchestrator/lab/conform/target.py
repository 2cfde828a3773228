"""The ledger under test: its connectors, and the shell commands that act on the ledger directly.

The kit calls every connector over HTTP, so that each call has a deadline. A Python connector runs in two
processes, as it would in two replicas of a node. This exposes a connector that keeps locks or answers only in
memory.
"""

import json
import os
import select
import signal
import subprocess
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, NamedTuple

from interbank.connector import Connector
from interbank.http_connector import BODY_MAX, HttpConnector
from nodes.common.errors import CommandError
from nodes.common.waiting import CHECK_INTERVAL_S, TIMEOUT_S, communicate, poll
from orchestrator.config.ledger import LedgerConfig
from orchestrator.config.ports import reserve_port
from orchestrator.lab.conform.settings import Accounts, Settings
from orchestrator.pki.connector import create_test_certificates
from orchestrator.supervisor.process import module_command

LOG_NAME = "conform.log"


class Endpoint(NamedTuple):
    """The arguments of `HttpConnector`."""

    url: str
    ca: str
    certificate: str
    key: str


@dataclass(frozen=True)
class Target:
    """The connectors, accounts and commands that the cases use.

    Calls alternate between the ``connectors``. Each of the ``commands`` accepts environment variables as keyword
    arguments, and returns whether it succeeded. ``strangers`` maps a description to a client that the
    institution's server must reject. ``padded`` is a client that sends the largest request bodies that the server
    must accept.
    """

    connectors: Sequence[Connector]
    currency: str
    accounts: Accounts
    commands: Mapping[str, Callable[..., bool]]
    pause_s: float
    not_applicable: Collection[str] = ()
    endpoint: Endpoint | None = None
    strangers: Mapping[str, Connector] = field(default_factory=dict)
    padded: Connector | None = None


class _PaddedConnector(HttpConnector):
    """Fills each body up to the limit with a field that no server knows."""

    def _request(self, path: str, body: bytes | None) -> tuple[int, bytes]:
        if body:
            body = b'{"padding": "'.ljust(BODY_MAX - len(body) - 1, b"x") + b'",' + body[1:]
        return super()._request(path, body)


@contextmanager
def open_target(settings: Settings, folder: Path) -> Iterator[Target]:
    """Yield the target that ``settings`` describe, with paths relative to ``folder``.

    Raises `CommandError` or `OSError`.
    """
    ledger, workers, strangers = settings.ledger, list[_Worker](), dict[str, Connector]()
    with ExitStack() as stack:
        (folder / LOG_NAME).write_bytes(b"")
        log = stack.enter_context((folder / LOG_NAME).open("ab", buffering=0))
        create_test_certificates(own := Path(stack.enter_context(TemporaryDirectory())))
        own_files = [str(own / name) for name in ("ca.crt", "node.crt", "node.key")]
        if ledger.url:
            endpoints = [Endpoint(**ledger.arguments(folder))]
            for description, files in (
                ("no certificate", [None] * 2),
                ("another CA's certificate", own_files[1:]),
            ):
                stranger = HttpConnector(ledger.url, endpoints[0].ca, files[0], files[1])
                strangers[description] = stack.enter_context(closing(stranger))
        else:
            for _ in range(2):
                workers.append(stack.enter_context(closing(_Worker(ledger, folder, own, log))))
                workers[-1].start()
            endpoints = [Endpoint(f"https://127.0.0.1:{each.port}", *own_files) for each in workers]

        def restart() -> bool:
            is_done = _run(settings.commands.restart, folder, log)
            for worker in workers:
                worker.close()
            for worker in workers:
                worker.start()
            return is_done

        commands: dict[str, Callable[..., bool]] = {
            name: restart if name == "restart" else partial(_run, line, folder, log)
            for name, line in settings.commands
            if line
        }
        connectors = [stack.enter_context(closing(HttpConnector(*each))) for each in endpoints]
        yield Target(
            connectors,
            settings.currency,
            settings.accounts,
            commands,
            settings.pause_s,
            settings.not_applicable,
            endpoint=endpoints[0],
            strangers=strangers,
            padded=stack.enter_context(closing(_PaddedConnector(*endpoints[0]))) if ledger.url else None,
        )


def _run(line: str, folder: Path, log: IO[bytes], **variables: object) -> bool:
    environment = {name: str(value) for name, value in variables.items()}
    log.write(" ".join(["$", *map("=".join, environment.items()), f"{line}\n"]).encode())
    # Its output goes to a file, because a server that it starts would keep a pipe open.
    with subprocess.Popen(  # noqa: S602 - the user's own command
        line, shell=True, cwd=folder, env=os.environ | environment, stdin=subprocess.DEVNULL, stdout=log,
        stderr=log, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            communicate(process)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise CommandError(
                f"a command did not exit within {TIMEOUT_S:g} s: see {LOG_NAME}; if the command starts a server,"
                " run the server in the background with `&`"
            ) from None
    return process.returncode == 0


class _Worker:
    """A process of `orchestrator.lab.conform.worker`, at the same port after every start."""

    def __init__(self, ledger: LedgerConfig, folder: Path, certificates: Path, log: IO[bytes]) -> None:
        self.port, self._folder, self._log = reserve_port(), folder, log
        self._order = {
            "connector": ledger.connector,
            "options": ledger.options,
            "options_file": str(ledger.options_file or ""),
            "port": self.port,
            "files": [str(certificates / name) for name in ("ca.crt", "server.crt", "server.key")],
        }
        self._running = ExitStack()

    def start(self) -> None:
        command, pipe = module_command("orchestrator.lab.conform.worker"), subprocess.PIPE
        process = self._running.enter_context(
            subprocess.Popen(command, cwd=self._folder, stdin=pipe, stdout=pipe, stderr=self._log, text=True)
        )
        self._running.callback(process.kill)
        assert process.stdin
        assert process.stdout
        process.stdin.write(f"{json.dumps(self._order)}\n")
        process.stdin.flush()
        pipes = [process.stdout]
        is_answered = poll(lambda: select.select(pipes, [], [], CHECK_INTERVAL_S)[0])
        line = process.stdout.readline() if is_answered else f"not loaded within {TIMEOUT_S:g} s"
        if line != "\n":
            cause = line.strip() or "its process has exited"
            raise CommandError(f"cannot load the connector {self._order['connector']}: {cause}; see {LOG_NAME}")

    def close(self) -> None:
        self._running.close()
