"""Reads the `start` script in the directory of a bank that runs on its own host, which has no cluster.yaml."""

import shlex
from itertools import pairwise
from pathlib import Path

from nodes.common.errors import CommandError


def read_start_options(directory: Path) -> dict[str, str]:
    """Return the values that the script passes to its node, by the option's name without the leading hyphens.

    The result is empty if the directory has no script. Raises `CommandError` if the script is malformed.
    """
    script = directory / "start"
    if not script.is_file():
        return {}
    try:
        words = shlex.split(script.read_text(), comments=True)
    except ValueError as error:
        raise CommandError(f"{script} cannot be read as a shell script: {error}") from error
    options = {}
    for word, following in pairwise([*words, ""]):
        if word.startswith("--"):
            name, equals, value = word.removeprefix("--").partition("=")
            options[name] = value if equals else following
    return options
