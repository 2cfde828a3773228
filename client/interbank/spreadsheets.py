"""Detects the encoding, the separator and the column names of CSV files from spreadsheets and banking tools."""

import codecs
import io
import re
from collections.abc import Collection, Iterator, Sequence

from interbank.sanitize import quote
from interbank.text_files import marked_encoding

_CHUNK_CHARACTERS = 65_535
_ENCODING_NAME = re.compile(r"[\w.: -]{1,40}", re.ASCII)
_SLOW_CODECS = ("punycode", "idna", "utf-7", "unicode-escape", "raw-unicode-escape")
"""Decoding them in chunks takes quadratic time."""
_DECLARATION = re.compile(rb"""\s*<\?xml[^>]*?encoding\s*=\s*["']([\w.-]+)""")
_XML_CODECS = re.compile(r"utf-8(-sig)?|utf-16(-[bl]e)?|ascii|iso8859-\d+|cp125\d")
_WIDE_ENCODINGS = {
    b"\xff\xfe\0\0": "utf-32",
    b"\0\0\xfe\xff": "utf-32",
    b"<\0?\0": "utf-16le",
    b"\0<\0?": "utf-16be",
}
_BYTE_ORDER_MARKS = codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE
_UNKNOWN_COLUMNS_MAX = 20
_AMOUNT_TEXT_MAX = 60
_AMOUNT_PARTS = re.compile(r"(\D*)(\d(?:.*\d)?)(\D*)")
_LOCAL_NUMBER = re.compile(
    r"(?P<whole>\d+|[1-9]\d{0,2}(?P<group>[., '\u2019\xa0\u2009\u202f])(\d{3}(?P=group))*\d{3})"
    r"((?!(?P=group))(?P<mark>[.,])(?P<fraction>\d+))?"
)
_ONE_MARK = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""A number whose mark may be either the decimal mark or a group separator."""
_SEPARATOR_HINT = re.compile(r'"?sep=."?\n', re.IGNORECASE)


class EncodingError(UnicodeError):
    """A file cannot be decoded at ``line``, counted from 1. The message is written to follow "the file"."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


class Header:
    """The header row of a CSV file, in which the meaning of every column must be known.

    ``titles`` are the row's cells, which are compared with the other arguments by `fold_column_name`. A column
    that is neither ``required``, ``optional`` nor ``ignored`` could change what a row means, so it raises
    ValueError, whose message ends with ``advice``. A missing or repeated column also raises ValueError.
    """

    def __init__(
        self,
        titles: Sequence[str],
        required: Sequence[str],
        optional: Sequence[str] = (),
        ignored: Collection[str] = (),
        advice: str = "rename it or remove it",
    ) -> None:
        known = {fold_column_name(name): name for name in (*required, *optional)}
        skipped, folded = {*map(fold_column_name, ignored)}, [*map(fold_column_name, titles)]
        self.titles = titles
        self.columns = ["" if name in skipped else known.get(name, "") for name in folded]
        """For each title, its name in ``required`` or ``optional``. It is empty for a blank or ignored title."""
        self.ignored = [title for title, name in zip(titles, folded, strict=True) if title and name in skipped]
        """The titles of the ignored columns."""
        if missing := [name for name in required if name not in self.columns]:
            raise ValueError(f"the header must contain the column {missing[0]}: add it, or rename a column")
        seen = set[str]()
        for title, name in zip(titles, folded, strict=True):
            if title and name in seen:
                raise ValueError(
                    f"the column {quote(title)} is repeated: keep one, and rename or remove the other"
                )
            seen.update([name] if title else [])
        expected = known.keys() | skipped
        if unknown := [
            title for title, name in zip(titles, folded, strict=True) if title and name not in expected
        ]:
            names = ", ".join(map(quote, unknown[:_UNKNOWN_COLUMNS_MAX]))
            subject = f"the column {names} is" if len(unknown) == 1 else f"each of the columns {names} is"
            raise ValueError(f"{subject} unknown (the known columns are {', '.join(known.values())}): {advice}")

    def match(self, cells: Sequence[str], separator: str) -> dict[str, str]:
        """Return a row's cells by the names in `columns`. Raises ValueError if a cell has no certain column."""
        # In a longer or shorter row, an unquoted separator may have moved the amount, or the file may be cut off.
        if len(cells) != len(self.titles):
            raise ValueError(
                f"the row's {len(cells):,} values do not match the header's {len(self.titles):,} columns: give one"
                f" value for each column, and quote a value that contains {separator!r}"
            )
        for number, (title, cell) in enumerate(zip(self.titles, cells, strict=True), 1):
            if cell and not title:
                raise ValueError(
                    f"column {number} contains {quote(cell)}, but has no name in the header: name or remove the"
                    f" column, and quote a value that contains {separator!r}"
                )
        return {name: cell for name, cell in zip(self.columns, cells, strict=True) if name}


class LocalAmounts:
    """Reads the amounts of one file in any country's format. Call `find_ambiguous` after the last amount."""

    def __init__(self) -> None:
        self._decimal_marks: set[str] = set()
        self._assumed_marks: dict[str, tuple[int, str]] = {}
        """For each decimal mark, the line and the text of the first amount that is only assumed to have it."""

    def delocalize(self, line: int, text: str, delimiter: str) -> str:
        """Rewrite an amount such as 1.200,50 or 1'200.50 for `parse_amount`, which judges all others."""
        if len(text) > _AMOUNT_TEXT_MAX or not (parts := _AMOUNT_PARTS.fullmatch(text)):
            return text
        before, number, after = parts.groups()
        if before in (".", ",") and number.isdigit():  # as SQL databases write 0.50
            before, number = "", f"0{before}{number}"
        if _ONE_MARK.fullmatch(number):
            is_comma = "," in number and delimiter != ","  # as Excel writes where the comma is the decimal mark
            self._assumed_marks.setdefault("," if is_comma else ".", (line, text))
            return text.replace(",", ".") if is_comma else text
        if not (local := _LOCAL_NUMBER.fullmatch(number)):
            return text
        mark, fraction = local["mark"], local["fraction"] or ""
        if mark == "," and not local["group"] and len(fraction) > 2 and delimiter == ",":
            return text  # in 1200,000 or 1,0000 the comma may separate groups of another size
        self._decimal_marks.add(mark or {".": ",", ",": "."}.get(local["group"], ""))
        if local["group"] or len(fraction) < 3 or (mark == "." and len(fraction) > 3):  # the zeros are no group
            fraction = fraction.rstrip("0")
        whole = local["whole"].replace(local["group"] or "", "")
        return f"{before.removeprefix('+')}{whole}{fraction and '.'}{fraction}{after}"

    def find_ambiguous(self) -> Iterator[tuple[int, str]]:
        """Yield a line number and a message for each assumed decimal mark that another amount contradicts."""
        for mark, (line, text) in self._assumed_marks.items():
            other = "," if mark == "." else "."
            if other in self._decimal_marks or other in self._assumed_marks:
                problem = f"{quote(text)} is ambiguous, because other amounts have the decimal mark {other!r}"
                yield line, f"{problem}; write all amounts in the same format, with their decimals"


def choose_encoding(content: bytes, stated: str = "", option: str = "") -> str:
    """Return the name of the codec that decodes a CSV or XML file. Raises `EncodingError` if there is none.

    The encoding is taken from the file's byte order mark or XML declaration, and defaults to UTF-8. The ``stated``
    encoding is used only if that fails, because many HTTP clients send a default charset regardless of the
    content. ``option`` is the example that an error message gives for how to specify an encoding, such as
    ``--encoding windows-1252``.

    An XML file must be in UTF-8, UTF-16, ISO 8859 or one of the code pages Windows-1250 to 1258, and must not
    declare any other encoding.
    """
    own = _WIDE_ENCODINGS.get(content[:4], marked_encoding(content) or "utf-8-sig")
    # A declaration that can be read as ASCII is not in UTF-16, although .NET programs often claim so.
    if (declared := _DECLARATION.match(content[:200])) and declared[1].lower() != b"utf-16":
        own = declared[1].decode()
    # UTF-16 without a byte order mark and ISO 2022 can pass for UTF-8, but then have NUL or ESC.
    is_doubtful = own == "utf-8-sig" and (b"\0" in content[:4] or b"\x1b$" in content)
    has_mark = content.startswith(_BYTE_ORDER_MARKS)
    line = _find_undecodable_line(content, own)
    if stated and not has_mark and (line or is_doubtful):
        if not _is_character_set(stated):
            raise EncodingError(
                1, f"has the unknown encoding {quote(stated)}; specify a known one, as in {option}"
            )
        own, line = stated, _find_undecodable_line(content, stated)
    elif b"\0" in content[:4] and own == "utf-8-sig":
        line = 1
    if line:
        advice = "" if has_mark or not option else f", or specify its encoding, as in {option}"
        raise EncodingError(
            line, f"cannot be read as {own.removesuffix('-sig').upper()[:40]}; save it as UTF-8{advice}"
        )
    with io.TextIOWrapper(io.BytesIO(content), own) as text:
        start = text.read(_CHUNK_CHARACTERS).lstrip()
    if declared or start.startswith("<"):
        _require_xml_encoding(own)
    if declared := _DECLARATION.match(start.encode()):
        _require_xml_encoding(declared[1].decode())
    return own


def _require_xml_encoding(name: str) -> None:
    if not (_is_character_set(name) and _XML_CODECS.fullmatch(codecs.lookup(name).name)):
        raise EncodingError(1, f"has the encoding {quote(name)}, which is not accepted for XML; save it as UTF-8")


def _is_character_set(name: str) -> bool:
    if not _ENCODING_NAME.fullmatch(name):
        return False
    try:
        io.TextIOWrapper(io.BytesIO(), name)  # refuses codecs that are not for text, such as zlib
    except LookupError:
        return False
    return codecs.lookup(name).name not in _SLOW_CODECS


def _find_undecodable_line(content: bytes, encoding: str) -> int:
    """Return the first line that is not valid in an encoding, or 0."""
    if not _is_character_set(encoding):
        return 1
    line = 1
    try:
        with io.TextIOWrapper(io.BytesIO(content), encoding, errors="surrogateescape") as text:
            while chunk := text.read(_CHUNK_CHARACTERS):
                if not chunk.isascii() and (stray := re.search("[\ud800-\udfff]", chunk)):
                    return line + chunk.count("\n", 0, stray.start())
                line += chunk.count("\n")
    except UnicodeError:
        return line
    return 0


def detect_separator(start: str) -> str:
    """Return the separator of a CSV that begins with ``start``, from its header or from Excel's ``sep=`` line."""
    first_line = start.lstrip().partition("\n")[0]
    return next((separator for separator in ";,|\t" if separator in first_line), ",")


def blank_if_marker(line: str, number: int) -> str:
    """Return an empty line in place of Excel's ``sep=`` line, and of the end-of-file mark of DOS programs."""
    is_marker = (number == 1 and _SEPARATOR_HINT.fullmatch(line)) or line == "\x1a"
    return "\n" if is_marker else line


def fold_column_name(name: str) -> str:
    """Return the name of a column without its case and word separators: ``End-to-end ID`` is ``endtoendid``."""
    return re.sub(r"[\s_-]", "", name.lower())
