"""The registry lists exactly the crash points that the source has, each once."""

import ast
from pathlib import Path

from orchestrator.chaos.crash_registry import POINTS, Store

ROOT = Path(__file__).parents[4]
NAMES = [point.name for point in POINTS]


def reached():
    """Return the name in each ``reach(...)`` of the source, and both names of ``reach("a" if so else "b")``."""
    found = []
    for path in [*(ROOT / "nodes").rglob("*.py"), *(ROOT / "orchestrator").rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "failpoint":
                found += _names(node.args[0], path)
    return found


def _names(argument, path):
    if isinstance(argument, ast.IfExp):
        return [*_names(argument.body, path), *_names(argument.orelse, path)]
    assert isinstance(argument, ast.Constant), f"{path}: a crash point's name must be written out"
    return [argument.value]


def test_the_registry_matches_the_source():
    assert sorted(reached()) == sorted(NAMES)


def test_point_names_are_unique():
    assert len(set(NAMES)) == len(NAMES)


def test_store_errors_are_offered_only_where_a_store_writes():
    by_store = {point.store: point.actions for point in POINTS}
    assert by_store[Store.NONE] == ("kill", "raise", "sleep")
    assert by_store[Store.WRITING] == ("kill", "raise", "sleep", "full", "io-error")
    assert by_store[Store.COMMITTED] == ("kill", "raise", "sleep", "commit-then-error")
