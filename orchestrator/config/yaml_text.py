"""Reads hand-written YAML as plain text: no value is interpreted, and each has its line number.

YAML turns ``NO`` into false and ``12:30`` into 750, silently keeps the last of two equal keys, and lets a
file of ten lines grow to gigabytes through aliases. Here every scalar keeps its written text, and duplicate
keys and aliases are mistakes.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import yaml

KeyPath = tuple[str, ...]
"""The path to a value: ``("banks", "HDFC", "address")``, written ``banks.HDFC.address``."""


@dataclass(frozen=True, slots=True)
class Mistake:
    """Something wrong in the file, with its line and key. Line 0 stands for the whole file."""

    line: int
    key: str
    message: str


class YamlDocument:
    """A parsed text: its ``content`` and the ``mistakes`` found in it; without content unless ``is_yaml``."""

    def __init__(self, text: str) -> None:
        self.content: Any = {}
        self.mistakes: list[Mistake] = []
        self.is_yaml = False
        self._lines: dict[KeyPath, int] = {}
        self._seen: set[yaml.Node] = set()
        try:
            # Not the C loader, which crashes on deep nesting.
            root = yaml.compose(text, Loader=yaml.SafeLoader)
            self.content = self._read(root, ()) if root is not None else {}
            self.is_yaml = True
        except yaml.YAMLError as error:
            self.mistakes = [_explain_syntax(error)]
        except RecursionError:
            self.mistakes = [Mistake(0, "", "is nested too deeply")]

    def block(self, *key: str) -> Mapping[str, Any]:
        """Return the block of keys at ``key``; empty if there is none."""
        content = self.content
        for name in key:
            content = content.get(name) if isinstance(content, dict) else None
        return content if isinstance(content, dict) else {}

    def blame(self, key: KeyPath, message: str) -> Mistake:
        """Return a mistake at the line of a key, or of the nearest existing block that it belongs to."""
        found = key
        while found and found not in self._lines:
            found = found[:-1]
        return Mistake(self._lines.get(found, 1), ".".join(key), message)

    def _read(self, node: yaml.Node, key: KeyPath) -> Any:
        line = self._lines.setdefault(key, node.start_mark.line + 1)
        if node in self._seen:
            self._refuse(line, key, "is an alias; write out its value")
            return {}
        self._seen.add(node)
        if isinstance(node, yaml.MappingNode):
            return self._read_mapping(node, key)
        if isinstance(node, yaml.SequenceNode):
            return [self._read(item, (*key, str(at))) for at, item in enumerate(node.value)]
        return node.value

    def _read_mapping(self, node: yaml.MappingNode, key: KeyPath) -> dict[str, Any]:
        content: dict[str, Any] = {}
        for key_node, value_node in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                self._refuse(line, key, "a key must be plain text")
            elif key_node.value in content:
                first = self._lines[*key, key_node.value]
                self._refuse(line, (*key, key_node.value), f"is a duplicate of line {first}; keep one")
            else:
                self._lines[*key, key_node.value] = line
                content[key_node.value] = self._read(value_node, (*key, key_node.value))
        return content

    def _refuse(self, line: int, key: KeyPath, message: str) -> None:
        self.mistakes.append(Mistake(line, ".".join(key), message))


def _explain_syntax(error: yaml.YAMLError) -> Mistake:
    if isinstance(error, yaml.MarkedYAMLError):
        line = error.problem_mark.line + 1 if error.problem_mark else 0
        return Mistake(line, "", f"is not YAML: {error.problem}")
    return Mistake(0, "", f"is not YAML: {str(error).splitlines()[0]}")
