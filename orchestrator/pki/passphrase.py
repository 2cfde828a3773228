"""Encrypts and decrypts a key file with a passphrase, in the format of `gpg --symmetric`.

The passphrase and the plain content reach gpg through a pipe, so neither is visible to other processes or written
to a disk. gpg runs without an agent, and without the user's options and keys.
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from nodes.common.errors import CommandError

SUFFIX = ".gpg"
"""The ending of a name that asks `cluster keys save` for encryption."""

# The two forms of the header of a session key packet (RFC 4880, sections 4.2 and 5.3), and the ASCII armour.
_HEADERS = b"\x8c", b"\xc3", b"-----BEGIN PGP MESSAGE-----"
_ISOLATED = "--no-options --no-keyring --no-random-seed-file --no-autostart --no-symkey-cache --batch"
_PIPES = "--pinentry-mode loopback --passphrase-fd 0 --status-fd 2 --log-file /dev/null"
# The count is the highest that the format allows. Without one, gpg would ask its agent to choose.
_ENCRYPT = "--symmetric --cipher-algo AES256 --s2k-digest-algo SHA512 --s2k-count 65011712"


def ask_passphrase(path: Path, *, is_new: bool = False) -> bytes:
    """Ask on the terminal, twice for a new passphrase, or else read one line from standard input.

    Raises `CommandError` if the passphrase is empty.
    """
    if sys.stdin.isatty():
        answer = click.prompt(f"Passphrase for {path.name}", hide_input=True, confirmation_prompt=is_new, err=True)
        return os.fsencode(answer)
    if line := sys.stdin.buffer.readline().rstrip(b"\r\n"):
        return line
    raise CommandError(f"{path} needs a passphrase: run the command in a terminal, or pass it on standard input")


def is_encrypted(content: bytes) -> bool:
    """Return whether ``content`` begins as the output of `gpg --symmetric` does."""
    return content.startswith(_HEADERS)


def encrypt(content: bytes, passphrase: bytes) -> bytes:
    """Return ``content`` encrypted. Raises `CommandError` if gpg is missing or fails."""
    if (encrypted := _run_gpg(_ENCRYPT, content, passphrase, success=b"END_ENCRYPTION")) is None:
        raise CommandError("gpg could not encrypt the keys: check that `gpg --version` shows 2.2.7 or later")
    return encrypted


def decrypt(content: bytes, passphrase: bytes, *, bytes_max: int) -> bytes | None:
    """Return the plain content, or None if the passphrase is wrong or ``content`` is damaged.

    Raises `CommandError` if gpg is missing.
    """
    return _run_gpg(f"--decrypt --max-output {bytes_max}", content, passphrase, success=b"DECRYPTION_OKAY")


def _run_gpg(options: str, content: bytes, passphrase: bytes, *, success: bytes) -> bytes | None:
    """Return gpg's output, or None unless it exits with 0 after the status line ``success``."""
    with TemporaryDirectory() as home:
        command = ["gpg", "--homedir", home, *f"{_ISOLATED} {_PIPES} {options}".split()]
        try:
            result = subprocess.run(  # noqa: S603
                command, input=passphrase + b"\n" + content, capture_output=True, check=False
            )
        except FileNotFoundError:
            raise CommandError("an encrypted key file needs the program gpg: install GnuPG") from None
    return (
        result.stdout if result.returncode == 0 and b"[GNUPG:] " + success in result.stderr.splitlines() else None
    )
