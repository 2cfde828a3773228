"""Reads the XML of a camt file piece by piece, because the tree of a large statement would need gigabytes.

Each statement, balance, entry and transfer becomes a `Record` of its texts. lxml receives the file's bytes, so the
byte order mark or the XML declaration decides the encoding.
"""

import codecs
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, NoReturn, cast

from lxml import etree

ADVICE = "download the statement from the bank again, in the format camt.053 or camt.052"

_ELEMENTS_MAX = 8_000_000
"""An element needs memory, however few bytes it has. A real file reaches the limit on its size first."""
_RECORD_ELEMENTS_MAX = 200_000
_PATH_MAX = 100
"""Longer than any path that is read."""
_NAMESPACE_MAX = 140
_FORMAT = re.compile(r"([a-z]{4}\.[0-9]{3})\.[0-9]{3}\.[0-9]{2}")
_LEADING_SPACE = re.compile(rb"\A(\xef\xbb\xbf)?\s+")
_WIDE_DECLARATION = re.compile(rb"<\?xml[^>]*encoding\s*=\s*.(UTF-?(16|32)|UCS)", re.IGNORECASE)
"""Matches only if the declaration itself has one byte for each character, and thus contradicts itself."""
_OTHER_DECLARATION = re.compile(rb"\s*<\?xml[^>]*encoding\s*=\s*[\"'](?!UTF)", re.IGNORECASE)
_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_RECORD_PATHS = {
    "Document": ("Stmt", "Rpt"),
    "Stmt": ("Bal", "Ntry"),
    "Rpt": ("Bal", "Ntry"),
    "Ntry": ("NtryDtls/TxDtls",),
}
"""The paths of the records inside each kind of record. The document's paths omit its only child."""


class Record:
    """An element, with the texts of the innermost elements below it by their paths, such as "Acct/Id/IBAN".

    The currency of an amount has the amount's path followed by "@Ccy". The texts of a record inside this one
    belong only to that record.
    """

    __slots__ = "children", "elements", "kind", "parent", "texts"

    def __init__(self, kind: str, parent: Record | None) -> None:
        self.kind = kind
        self.parent = parent
        self.texts: dict[str, list[str]] = {}
        self.children: list[Record] = []
        """A statement's balances, or an entry's transfers."""
        self.elements = 0

    def all(self, path: str) -> list[str]:
        """Return the texts at ``path``, in the file's order."""
        return self.texts.get(path, [])

    def has(self, path: str) -> bool:
        """Return whether there is an element at ``path``."""
        prefix = f"{path}/"
        return path in self.texts or any(found.startswith(prefix) for found in self.texts)


class _Target:
    """Receives lxml's events, and appends each finished entry and statement to ``finished``."""

    def __init__(self) -> None:
        self.finished = deque[Record]()
        self._pieces = list[str]()
        self.data = self._pieces.append
        self._record = Record("Document", None)
        self._paths = list[str | None]()
        """The path of each open element. It is empty for a record, and None for an element that is ignored."""
        self._namespace = ""
        self._currency: str | None = None
        self._is_innermost = False
        self._elements = 0

    def doctype(self, *_: object) -> NoReturn:
        """Stop before the declarations are read, because entities can expand without limit."""
        raise ValueError(f"the file has a DOCTYPE, which is not allowed; {ADVICE}")

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        paths, record = self._paths, self._record
        self._elements += 1
        record.elements += 1
        if self._elements > _ELEMENTS_MAX or record.elements > _RECORD_ELEMENTS_MAX:
            raise ValueError(f"the file has too many XML elements; {ADVICE}")
        self._pieces.clear()
        self._is_innermost = True
        if len(paths) < 2:
            self._namespace = self._namespace or _check_format(tag)
            paths.append("")
            return
        name, above = tag.removeprefix(self._namespace), paths[-1]
        path = f"{above}/{name}" if above else name
        if above is None or len(path) > _PATH_MAX:
            paths.append(None)
        elif path in _RECORD_PATHS.get(record.kind, ()):
            self._record = Record(name, record)
            paths.append("")
        else:
            self._currency = attributes.get("Ccy", "") if name == "Amt" else None
            paths.append(path)

    def end(self, _tag: str) -> None:
        path, record = self._paths.pop(), self._record
        if path and self._is_innermost:
            record.texts.setdefault(sys.intern(path), []).append("".join(self._pieces))
            if self._currency is not None:
                record.texts.setdefault(sys.intern(f"{path}@Ccy"), []).append(self._currency)
        elif path == "" and record.parent:
            self._record = record.parent
            if record.kind in ("Bal", "TxDtls"):
                record.parent.children.append(record)
                record.parent = None  # A cycle would keep each entry until the next garbage collection.
            else:
                self.finished.append(record)
        self._is_innermost = False

    def close(self) -> None:
        """Do nothing. lxml requires this method."""


def read_records(chunks: Iterable[bytes]) -> Iterator[Record]:
    """Yield the entries of each statement or report of a file, and then that statement. Raises `ValueError`."""
    target, rest = _Target(), iter(chunks)
    parser = etree.XMLParser(target=cast(Any, target), resolve_entities=False)
    given = next(rest, b"")
    if _OTHER_DECLARATION.match(given):
        rest = _refuse_utf8(chain([given], rest))
        next(rest)
    head = _LEADING_SPACE.sub(rb"\1", given)  # Some banks put a line break before the declaration.
    try:
        parser.feed(head)
        for chunk in rest:
            while target.finished:
                yield target.finished.popleft()
            parser.feed(chunk)
        parser.close()
    except etree.XMLSyntaxError as error:
        line = max(error.lineno or 1, 1) + given.count(b"\n") - head.count(b"\n")
        raise ValueError(f"{_explain(error, head, line)}; {ADVICE}") from None
    if errors := [*parser.feed_error_log.filter_from_errors()]:  # An unbound prefix does not stop the parser.
        raise ValueError(f"the file is not well-formed XML at line {errors[0].line}; {ADVICE}")
    yield from target.finished


def _refuse_utf8(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a file that declares an encoding such as Latin-1, and raise `ValueError` if it is UTF-8.

    Every byte is valid in such an encoding, so the parser would garble the names without an error.
    """
    decoder, line, is_ascii = codecs.getincrementaldecoder("utf-8")(), 1, True
    for chunk in chunks:
        yield chunk
        try:
            decoder.decode(chunk)
        except UnicodeDecodeError:
            yield from chunks
            return
        if is_ascii:
            found = _NOT_ASCII.search(chunk)
            line += chunk.count(b"\n", 0, found.start() if found else None)
            is_ascii = not found
    if not is_ascii:
        raise ValueError(f"line {line} is in UTF-8, but the file declares another encoding; {ADVICE}")


def _check_format(root_tag: str) -> str:
    """Return the namespace of a statement's root element as lxml writes it before a name, or refuse the file."""
    namespace = root_tag[: root_tag.find("}") + 1]
    found = _FORMAT.search(namespace) if len(namespace) <= _NAMESPACE_MAX else None
    if not found or found[1] not in ("camt.053", "camt.052"):
        raise ValueError(f"the file is {f'a {found[1]} document' if found else 'not a bank statement'}; {ADVICE}")
    return namespace


def _explain(error: etree.XMLSyntaxError, head: bytes, line: int) -> str:
    if not head:
        return "the file is empty"
    if error.code == etree.ErrorTypes.ERR_INVALID_ENCODING or _WIDE_DECLARATION.match(head):
        return f"line {line} is not in the encoding that the file declares, which is UTF-8 if it declares none"
    if error.code == etree.ErrorTypes.ERR_UNSUPPORTED_ENCODING:
        return f"line {line} declares an unknown encoding"
    if error.code == etree.ErrorTypes.ERR_DOCUMENT_EMPTY:
        return "the file is not XML"
    return f"the file is not well-formed XML at line {line}"
