"""A command of the service's user works on root's terminal without ever holding it."""

import os
import select
import subprocess
import sys
import termios

import pytest

from nodes.common.platform import IS_LINUX

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="the package is for Linux")

ROOT = """
import fcntl, sys, termios
from orchestrator.install.terminal import start_detached
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
with start_detached([sys.executable, "-c", sys.argv[1]]) as process:
    process.wait()
print("ended", file=sys.stderr)
print("root read", input())
"""


class Terminal:
    def __init__(self):
        self.master, self.slave = os.openpty()
        termios.tcsetwinsize(self.slave, (30, 100))
        self.shown, self.root = "", None

    def start(self, program, **streams):
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave) | streams
        self.root = subprocess.Popen([sys.executable, "-c", ROOT, program], start_new_session=True, **streams)

    def expect(self, text, then=""):
        while text not in self.shown:
            assert select.select([self.master], [], [], 60)[0], self.shown
            self.shown += os.read(self.master, 4096).decode()
        os.write(self.master, then.encode())


@pytest.fixture
def terminal():
    yield (terminal := Terminal())
    with terminal.root:
        terminal.root.kill()
    os.close(terminal.master)
    os.close(terminal.slave)


def test_the_command_has_another_terminal_and_session_and_leaves_what_is_typed_ahead(terminal):
    os.write(terminal.master, b"ahead\n")
    terminal.start(f"""
import os
assert {os.ttyname(terminal.slave)!r} not in map(os.ttyname, range(3)) and os.getsid(0) == os.getpid()
print("x" * 100_000, *os.get_terminal_size())
""")
    terminal.expect("root read ahead")
    assert f"{'x' * 100_000} 100 30\r\n" in terminal.shown


def test_a_process_that_keeps_the_commands_terminal_reads_nothing_later(terminal):
    thief = "import os, select\nif not os.fork():\n select.select([0], [], []); print(os.read(0, 99))"
    terminal.start(thief, stdout=subprocess.PIPE)
    terminal.expect("ended", then="secret\nsecret\n")
    assert terminal.root.stdout.read().count(b"secret") == 1


def test_prompts_are_answered_a_password_is_hidden_and_the_modes_come_back(terminal):
    before = termios.tcgetattr(terminal.slave)
    terminal.start("import getpass; print(len(getpass.getpass('Password:'))); print(input('Name:').upper())")
    terminal.expect("Password:", then="secrex\x7ft\r")
    terminal.expect("Name:", then="anna\r")
    terminal.expect("ANNA")
    terminal.expect("ended")
    assert ("secre" in terminal.shown, "6\r\n" in terminal.shown) == (False, True)
    assert termios.tcgetattr(terminal.slave) == before


def test_a_full_screen_command_gets_single_keys_and_the_windows_new_size(terminal):
    terminal.start("""
import os, signal, tty
# A handler would not run if the signal arrived just before the read began.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
tty.setraw(0)
print("ready", flush=True)
signal.sigwait([signal.SIGWINCH])
print("width", os.get_terminal_size().columns, flush=True)
print(os.read(0, 1))
""")
    terminal.expect("ready")
    termios.tcsetwinsize(terminal.slave, (30, 77))
    terminal.expect("width 77", then="\x03")
    terminal.expect(r"b'\x03'")
