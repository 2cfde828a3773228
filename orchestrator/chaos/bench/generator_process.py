"""Runs the load generator as a child process, which never outlives this one."""

import subprocess
from contextlib import suppress
from multiprocessing import Pipe
from types import TracebackType
from typing import Any, Self

from orchestrator.chaos.bench.orders import Order, Tally
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.process import Lifeline, child_environment, module_command

_STARTS_WITHIN_S = 30.0
_LAST_WORDS_MAX = 500


class GeneratorProcess:
    """Runs `orchestrator.chaos.bench.generator`; use it as a context manager, which ends the process."""

    def __init__(self, order: Order) -> None:
        self._lifeline = Lifeline()
        self._line, its_end = Pipe()
        with its_end:
            fds = {"lifeline_fd": self._lifeline.read_fd, "line_fd": its_end.fileno()}
            self._popen = subprocess.Popen(
                module_command("orchestrator.chaos.bench.generator", **fds),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                pass_fds=tuple(fds.values()),
                # Ctrl-C is meant for the command, which ends this process itself.
                start_new_session=True,
                env=child_environment(),
                text=True,
            )
        self.pid = self._popen.pid
        self._tell(order)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._popen:
            self._popen.kill()
        self._line.close()
        self._lifeline.close()

    def wait(self, word: str, *, within_s: float = _STARTS_WITHIN_S) -> None:
        """Return when the generator has sent ``word``; raises `CommandError`."""
        said = self._hear(within_s)
        if said != word:
            raise CommandError(f"the load generator said {said!r} instead of {word!r}")

    def go(self) -> None:
        """Signal the generator to continue."""
        self._tell("go")

    def tally(self, *, within_s: float) -> Tally:
        """Wait for the generator to finish; return its results."""
        tally: Tally = self._hear(within_s)
        return tally

    def _hear(self, within_s: float) -> Any:
        if not self._line.poll(within_s):
            raise CommandError(f"the load generator (process {self.pid}) sent nothing for {within_s:g} s")
        try:
            return self._line.recv()
        except EOFError:
            _, words = self._popen.communicate()
            why = words.strip()[-_LAST_WORDS_MAX:] or self._popen.returncode
            raise CommandError(f"the load generator ended: {why}") from None

    def _tell(self, what: Any) -> None:
        # If it has exited, the next read reports why.
        with suppress(ConnectionError):
            self._line.send(what)
