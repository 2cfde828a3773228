"""Turns the bytes of a file into text. Nothing is guessed, because a wrong guess garbles names without an error.

A file is in the encoding of its byte order mark, or else in the one that its user has stated, or else in UTF-8.
"""

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from interbank.sanitize import quote

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
_ENCODING_NAME = re.compile(r"[\w.: -]{1,40}", re.ASCII)
_ESCAPING_CODECS = "punycode", "idna", "utf-7", "unicode-escape", "raw-unicode-escape"
"""They are no character sets, and decoding them takes quadratic time."""


class EncodingError(UnicodeError):
    """A file cannot be decoded at ``line``, counted from 1. The message is written to follow "the file"."""

    def __init__(self, line: int, problem: str, advice: str = "save it as UTF-8", *, place: str = "") -> None:
        super().__init__(f"{problem}{place}; {advice}")
        self.line = line
        self.without_line = f"{problem}; {advice}"
        """The message for a caller that names the line itself."""


def decode_file(content: bytes, encoding: str = "") -> str:
    """Return a file's text without its byte order mark, and with LF as its line ending. Raises `EncodingError`."""
    with open_text(content, encoding) as text:
        return text.read()


@contextmanager
def open_text(content: bytes, encoding: str = "") -> Iterator[io.TextIOWrapper]:
    """Like `decode_file`, for a large file that is read in parts."""
    codec, stream = marked_encoding(content) or _check_stated(content, encoding or "utf-8"), io.BytesIO(content)
    with io.TextIOWrapper(stream, codec) as text:
        try:
            yield text
        except UnicodeDecodeError as error:
            raise _undecodable(content, stream.tell() - len(error.object) + error.start, codec) from None
        except UnicodeError:  # The codec utf-16 requires a byte order mark.
            raise _undecodable(content, 0, codec) from None


def marked_encoding(start: bytes) -> str:
    """Return the codec that a file's byte order mark names, or an empty string. PowerShell writes UTF-16."""
    return next((codec for mark, codec in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), "")


def _check_stated(content: bytes, encoding: str) -> str:
    """Return the codec of a stated encoding, unless it would decode the file without an error, but wrongly."""
    codec = ""
    if _ENCODING_NAME.fullmatch(encoding):
        with suppress(LookupError):
            io.TextIOWrapper(io.BytesIO(), encoding)  # refuses codecs that are not for text, such as zlib
            codec = codecs.lookup(encoding).name.removesuffix("-sig")
    if not codec or codec in _ESCAPING_CODECS:
        raise EncodingError(1, f"has the unknown encoding {quote(encoding)}")
    if codec.startswith(("utf-16", "utf-32")):
        return codec
    if b"\0" in content:  # as in UTF-16 without a byte order mark
        raise _undecodable(content, content.index(b"\0"), codec)
    if codec != "utf-8" and not content.isascii():
        with suppress(UnicodeDecodeError):
            content.decode()
            raise EncodingError(1, f"is in UTF-8, but its encoding is stated as {encoding}", "state UTF-8 instead")
    return codec


def _undecodable(content: bytes, position: int, codec: str) -> EncodingError:
    line = 1 + max(content.count(ending, 0, position) for ending in (b"\n", b"\r"))
    return EncodingError(line, f"is not {codec.removesuffix('-sig').upper()} text", place=f" in line {line}")
