"""A YAML reader for hand-written files: every scalar stays text, and every key has its line number.

Standard YAML reads ``NO`` as false and ``12:30`` as 750, silently keeps the last of two equal keys, and lets ten
lines expand to gigabytes through aliases. Here duplicate keys and aliases are errors.
"""

import re
from collections.abc import Mapping
from typing import Any

import yaml

from nodes.common.errors import ConfigIssue

KeyPath = tuple[str, ...]
"""The path to a key, such as ``("banks", "HDFC", "address")``, which is shown as ``banks.HDFC.address``."""
_BARE_IPV6 = re.compile(r": +\[[0-9A-Fa-f]*:")


class YamlDocument:
    """A parsed YAML document, with the errors that were found in it.

    ``content`` is None after a syntax error. ``issues`` lists the syntax error, or else any other errors.
    """

    def __init__(self, text: str) -> None:
        self.content: Any = None
        self.issues: list[ConfigIssue] = []
        self._lines: dict[KeyPath, int] = {}
        self._visited: set[yaml.Node] = set()
        try:
            # Not the C loader, which crashes on deep nesting.
            root = yaml.compose(text, Loader=yaml.SafeLoader)
            self.content = {} if root is None else self._convert(root, ())
        except yaml.MarkedYAMLError as error:
            line = error.problem_mark.line + 1 if error.problem_mark else 0
            is_ipv6 = _BARE_IPV6.search("".join(text.splitlines()[line - 1 : line]))
            hint = "; write an IPv6 address in quotes, as in '[::1]:50052'" if is_ipv6 else ""
            self.issues = [ConfigIssue("", f"is not valid YAML: {error.problem}{hint}", line)]
        except yaml.YAMLError as error:
            self.issues = [ConfigIssue("", f"is not valid YAML: {str(error).splitlines()[0]}")]
        except RecursionError:
            self.issues = [ConfigIssue("", "is nested too deeply")]

    def section(self, *key: str) -> Mapping[str, Any]:
        """Return the mapping at ``key``, or an empty mapping if there is none."""
        content = self.content
        for name in key:
            content = content.get(name) if isinstance(content, dict) else None
        return content if isinstance(content, dict) else {}

    def report(self, key: KeyPath, message: str) -> None:
        """Add an issue at the line of ``key``, or of its nearest parent that is in the file."""
        line = next((self._lines[key[:end]] for end in range(len(key), 0, -1) if key[:end] in self._lines), 1)
        self.issues.append(ConfigIssue(".".join(key), message, line))

    def _convert(self, node: yaml.Node, key: KeyPath) -> Any:
        self._lines.setdefault(key, node.start_mark.line + 1)
        if node in self._visited:
            self.report(key, "is a YAML alias, which is not supported; write out its value")
            return {}
        self._visited.add(node)
        if isinstance(node, yaml.SequenceNode):
            return [self._convert(item, (*key, str(index))) for index, item in enumerate(node.value)]
        if not isinstance(node, yaml.MappingNode):
            return node.value
        mapping: dict[str, Any] = {}
        for key_node, value_node in node.value:
            name, line = key_node.value, key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                self.issues.append(ConfigIssue(".".join(key), "a key must be plain text", line))
            elif name in mapping:
                message = f"is a duplicate of line {self._lines[*key, name]}; remove one of the two"
                self.issues.append(ConfigIssue(".".join((*key, name)), message, line))
            else:
                self._lines[*key, name] = line
                mapping[name] = self._convert(value_node, (*key, name))
        return mapping
