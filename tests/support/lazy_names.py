"""Replaces a function that the commands import lazily.

A lazy name is bound once, at its first use. If a test replaced the function only in its own module, an importer
would miss the replacement or keep it for ever, depending on the tests that ran earlier.
"""

import pkgutil
from functools import cache
from importlib import import_module
from types import ModuleType

import pytest

import orchestrator


@cache
def bind_lazy_names() -> list[ModuleType]:
    """Import the orchestrator's modules, resolve their lazy imports, and return the modules."""
    names = [module.name for module in pkgutil.walk_packages(orchestrator.__path__, "orchestrator.")]
    modules = [import_module(name) for name in names if not name.endswith("__main__") and ".examples." not in name]
    for module in modules:
        for name in dir(module):
            getattr(module, name)
    return modules


def replace_everywhere(monkeypatch: pytest.MonkeyPatch, target: str, replacement: object) -> None:
    """Replace ``target``, which is a dotted name, in its own module and wherever the orchestrator imports it."""
    home, _, name = target.rpartition(".")
    original = pkgutil.resolve_name(target)
    for module in {import_module(home), *bind_lazy_names()}:
        if getattr(module, name, None) is original:
            monkeypatch.setattr(module, name, replacement)
