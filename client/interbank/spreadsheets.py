"""Detects the encoding, the separator and the column names of CSV files from spreadsheets and banking tools."""

import codecs
import io
import re

from interbank.sanitize import detect_encoding, quote

_CHUNK_CHARACTERS = 65_535
_ENCODING_NAME = re.compile(r"[\w.: -]{1,40}", re.ASCII)
_SLOW_CODECS = ("punycode", "idna", "utf-7", "unicode-escape", "raw-unicode-escape")
"""Decoding them in chunks takes quadratic time."""
_DECLARATION = re.compile(rb"""\s*<\?xml[^>]*?encoding\s*=\s*["']([\w.-]+)""")
_WIDE_ENCODINGS = {
    b"\xff\xfe\0\0": "utf-32",
    b"\0\0\xfe\xff": "utf-32",
    b"<\0?\0": "utf-16le",
    b"\0<\0?": "utf-16be",
}
_BYTE_ORDER_MARKS = codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE
_SEPARATOR_HINT = re.compile(r'"?sep=."?\n', re.IGNORECASE)


class EncodingError(UnicodeError):
    """A file cannot be decoded at ``line``, counted from 1. The message is written to follow "the file"."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


def choose_encoding(content: bytes, stated: str, option: str) -> str:
    """Return the name of the codec that decodes a CSV or XML file. Raises `EncodingError` if there is none.

    The encoding is taken from the file's byte order mark or XML declaration, and defaults to UTF-8. The ``stated``
    encoding is used only if that fails, because many HTTP clients send a default charset regardless of the
    content. ``option`` is the example that an error message gives for how to specify an encoding, such as
    ``--encoding windows-1252``.
    """
    own = _WIDE_ENCODINGS.get(content[:4], detect_encoding(content))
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
        advice = "" if has_mark else f", or specify its encoding, as in {option}"
        raise EncodingError(
            line, f"cannot be read as {own.removesuffix('-sig').upper()[:40]}; save it as UTF-8{advice}"
        )
    return own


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
