"""Opens the list that is passed to a command, and words its errors for the command line."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from interbank.lists.rows import Choices, ListError
from nodes.common.errors import CommandError

FILE_BYTES_MAX = 48 * 2**20


def command_choices(encoding: str, ignored: Collection[str]) -> Choices:
    """Return the values of ``--encoding`` and ``--ignore-column``, with advice that names these options."""
    return Choices(
        encoding,
        ignored,
        "specify its encoding, as in `--encoding windows-1252`",
        "rename or remove it, or pass `--ignore-column NAME` if it does not affect what a row means",
    )


@contextmanager
def open_list(path: Path) -> Iterator[bytes]:
    """Yield the content of a file. A `ListError` in the block becomes a `CommandError`."""
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise CommandError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB: split the list")
    try:
        yield content
    except ListError as error:
        raise CommandError(f"{path}, line {error.line}: {error}") from None
