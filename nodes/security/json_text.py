"""JSON written by people: each mistake is reported with its line and the path of its key.

The standard library reports where the syntax breaks, but not where values stood. A text with a mistake is
therefore scanned again, token by token, to find the line of every value and any duplicate keys. A program
that must stay responsive reads a long list member by member (`split_list`).
"""

import json
import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

KeyPath = tuple[str | int, ...]
"""The path to a value: ``("users", 2, "role")``, written ``users[2].role``."""

_PIECE = re.compile(r'\n|"(?:[^"\\]|\\.)*"|[{}\[\]:,]|[^\s{}\[\]:,"]+')
_COMMA = re.compile(r"\s*,\s*")
_PLAIN_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,39}")
_SHOWN_MAX = 40
_SECONDS_MAX = 2**40
_KINDS = {dict: "an object", list: "a list", str: "a string", bool: "true or false", type(None): "null"}


@dataclass(frozen=True, slots=True)
class Mistake:
    """One mistake; written ``12: users[2].role: must be ...``, to follow a file's name and a colon."""

    line: int
    path: str
    message: str

    def __str__(self) -> str:
        where = f"{self.path}: " if self.path else ""
        return f"{self.line}: {where}{self.message}"


class _KeyTwice(Exception):
    """An object has a duplicate key, which the standard library silently accepts."""


def _read_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    if len(found) < len(members):
        raise _KeyTwice
    return found


_Hook = Callable[[list[tuple[str, Any]]], dict[str, Any]] | None
_DECODERS: dict[_Hook, json.JSONDecoder] = {
    hook: json.JSONDecoder(object_pairs_hook=hook) for hook in (_read_object, None)
}


class Member(NamedTuple):
    """One value of a longer text: its offset, its line and its path."""

    start: int
    line: int
    path: KeyPath


class JsonDocument:
    """A parsed text, or one ``member`` of it, with the ``mistakes`` found so far.

    If the text is not JSON, ``is_json`` is false, ``value`` is None, and that is the only mistake.
    """

    def __init__(self, text: str, member: Member | None = None) -> None:
        self.value: Any = None
        self.end = len(text)
        self.is_json = False
        self.mistakes: list[Mistake] = []
        self._text = text
        self._member = member
        self._lines: dict[KeyPath, int] = {}
        try:
            try:
                self._decode(_read_object)
            except _KeyTwice:
                self._decode(None)
                self._note_lines()
            self.is_json = True
        except json.JSONDecodeError as error:
            self.mistakes = [Mistake(error.lineno, "", f"column {error.colno}: not JSON: {error.msg}")]
        except (ValueError, RecursionError):
            line = member.line if member else 1
            self.mistakes = [Mistake(line, "", "not usable JSON: a number is too long, or the nesting too deep")]

    def _decode(self, hook: _Hook) -> None:
        if self._member is None:
            self.value = json.loads(self._text, object_pairs_hook=hook)
        else:
            self.value, self.end = _DECODERS[hook].raw_decode(self._text, self._member.start)

    def refuse(self, path: KeyPath, message: str) -> None:
        """Record a mistake at ``path``; a missing value gets the line where its parent begins."""
        if not self._lines:
            self._note_lines()
        known = path
        while known not in self._lines:
            known = known[:-1]
        self.mistakes.append(Mistake(self._lines[known], format_path(path), message))

    def members(
        self, path: KeyPath, value: object, required: Collection[str], optional: Collection[str] = ()
    ) -> dict[str, Any]:
        """Return the known members of an object; report unknown and missing ones, and a value of another type."""
        known = [*required, *optional]
        if not isinstance(value, dict):
            self.refuse(path, f"must be an object with {', '.join(known)}, not {kind(value)}")
            return {}
        for key in value:
            if key not in known:
                self.refuse((*path, key), f"unknown key; known here: {', '.join(known)}")
        for key in required:
            if key not in value:
                self.refuse((*path, key), "is missing")
        return {key: value[key] for key in known if key in value}

    def _note_lines(self) -> None:
        start, line, root = self._member or Member(0, 1, ())
        path: list[str | int | None] = [*root]  # the index or key in each array or object; None: a key comes next
        for piece in _PIECE.findall(self._text, start, self.end):
            if piece == "\n":
                line += 1
            elif piece in "}]":
                path.pop()
            elif piece == ",":
                path[-1] = path[-1] + 1 if isinstance(path[-1], int) else None
            elif piece != ":":
                self._note_value(piece, path, line)

    def _note_value(self, piece: str, path: list[Any], line: int) -> None:
        if path and path[-1] is None:
            path[-1] = json.loads(piece)
            if tuple(path) in self._lines:
                self.refuse(tuple(path), f"appears twice; the second is in line {line}: keep one")
        self._lines.setdefault(tuple(path), line)
        if piece in "{[":
            path.append(None if piece == "{" else 0)


def split_list(text: str, key: str) -> Iterator[tuple[KeyPath, JsonDocument]]:
    """Yield (path, document) for each member of the long list under ``key``, and last for the text around them.

    In the last document a single 0 replaces all members; if the list is empty or no list, that document is the
    whole text. Iteration ends at a member that is not JSON.
    """
    beginning = re.search(rf'"{key}"\s*:\s*\[\s*(?=[^\s\]])', text)
    if beginning is None:
        yield (), JsonDocument(text)
        return
    index, start, line = 0, beginning.end(), 1 + text.count("\n", 0, beginning.end())
    first_line = line
    comma: re.Match[str] | None = beginning
    while comma:
        member = JsonDocument(text, Member(start, line, (key, index)))
        yield (key, index), member
        if not member.is_json:
            return
        comma = _COMMA.match(text, member.end)
        end = comma.end() if comma else member.end
        line += text.count("\n", start, end)
        index, start = index + 1, end
    yield (), JsonDocument(f"{text[: beginning.end()]}0{chr(10) * (line - first_line)}{text[start:]}")


def read_json(text: str) -> Any:
    """Return the value of a JSON text; raises ValueError with its first mistake, duplicate keys included."""
    document = JsonDocument(text)
    if document.mistakes:
        raise ValueError(str(document.mistakes[0]))
    return document.value


def require_text(value: object) -> str:
    """Return ``value`` if it is a string; raises TypeError for anything else that JSON may hold."""
    if not isinstance(value, str):
        raise TypeError(f"must be a string, not {kind(value)}")
    return value


def require_seconds(value: object) -> int:
    """Return ``value`` if it is whole seconds since 1970; raises ValueError for anything else in JSON."""
    if type(value) is not int or not 0 < value < _SECONDS_MAX:
        raise ValueError(f"must be a whole number of seconds since 1970, not {show(value)}")
    return value


def format_path(path: KeyPath) -> str:
    """Write the path to a value: ``users[2].role``; empty for the whole document."""
    written = ""
    for step in path:
        if isinstance(step, int):
            written += f"[{step}]"
        elif _PLAIN_KEY.fullmatch(step):
            written += f".{step}"
        else:
            written += f"[{show(step)}]"
    return written.removeprefix(".")


def kind(value: object) -> str:
    """Name the JSON type of a value: ``a list``."""
    return _KINDS.get(type(value), "a number")


def show(value: object) -> str:
    """Write a scalar for a message, as JSON on one line, truncated when long; for lists and objects, the type."""
    if isinstance(value, dict | list):
        return kind(value)
    written = json.dumps(value)
    return written if len(written) <= _SHOWN_MAX else f"{written[:_SHOWN_MAX]}..."
