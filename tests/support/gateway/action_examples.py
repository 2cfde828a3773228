"""Examples of the operators' actions. Each subject lists its own, in a file of this name among its unit tests."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from runpy import run_path
from typing import NamedTuple


class Refused(NamedTuple):
    """A value with which a request is invalid."""

    value: object


class Example(NamedTuple):
    """A request in JSON. Each field that has an effect is in ``variants`` or ``mismatched``, by its path."""

    usual: dict
    variants: dict
    """Another value for each field, which must change what the approver reads."""
    mismatched: dict | None = None
    """Values with which the request no longer identifies anything, so that it cannot be proposed."""
    prepare: Callable | None = None
    """Receives the `Desk` and ``monkeypatch``, creates what the request needs, and returns further fields."""


@cache
def load_examples() -> dict[str, Example]:
    """Return the ``EXAMPLES`` of all subjects, by the name of the RPC."""
    files = (Path(__file__).parents[2] / "unit/nodes/gateway/services").glob("*/action_examples.py")
    return {name: example for file in sorted(files) for name, example in run_path(str(file))["EXAMPLES"].items()}
