"""A file is decoded by its byte order mark, by the stated encoding or as UTF-8, and never by a guess."""

import pytest

from interbank.text_files import EncodingError, decode_file, open_text


@pytest.mark.parametrize("stated", ["", "windows-1252"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
def test_a_byte_order_mark_decides_and_line_endings_become_lf(encoding, stated):
    assert decode_file("\ufeffKč\r\nb\rc\n".encode(encoding), stated) == "Kč\nb\nc\n"


@pytest.mark.parametrize("encoding", ["windows-1252", "macintosh", "cp850", "utf-16-le", "UTF8"])
def test_a_stated_encoding_is_used(encoding):
    assert decode_file("Küche".encode(encoding), encoding) == "Küche"


@pytest.mark.parametrize(
    ("content", "stated", "line"),
    [
        ("a\nKüche".encode("cp1252"), "", 2),
        ("a\rb\rKüche".encode("macintosh"), "", 3),
        ("ab".encode("utf-16-le"), "", 1),
        ("ab".encode("utf-16-le"), "utf-16", 1),
        ("Küche".encode(), "windows-1252", 1),
        *((b"a", name, 1) for name in ("klingon", "zlib", "punycode", "utf-7", "a\0", "undefined")),
    ],
)
def test_a_file_that_contradicts_its_encoding_is_refused_with_its_line(content, stated, line):
    with pytest.raises(EncodingError) as caught:
        decode_file(content, stated)
    assert caught.value.line == line


def test_the_line_is_also_right_if_a_file_is_read_in_parts():
    with pytest.raises(EncodingError) as caught, open_text("ä\r\n".encode() * 9999 + b"\xe4\r\n" * 9999) as text:
        list(text)
    assert caught.value.line == 10_000
