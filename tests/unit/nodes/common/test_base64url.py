"""URL-safe Base64 that a caller may have altered."""

import pytest

from nodes.common.base64url import decode_base64url


@pytest.mark.parametrize("text", ["-_8", "-_8="])
def test_padding_is_optional(text):
    assert decode_base64url(text) == b"\xfb\xff"


@pytest.mark.parametrize("text", ["+/8=", "-_ 8", "-_8\n", "ä", "A"])
def test_anything_else_is_refused_without_a_warning(text):
    with pytest.raises(ValueError):  # noqa: PT011
        decode_base64url(text)
