"""Decodes the URL-safe Base64 of cookies, page tokens and IDs, which callers can alter."""

import re
from base64 import urlsafe_b64decode

_ENCODED = re.compile("[A-Za-z0-9_-]*=*")


def decode_base64url(text: str) -> bytes:
    """Return the bytes of a text whose padding is optional. Raises ValueError.

    The standard library would skip a foreign character, and would warn of a plus sign or a slash.
    """
    if not _ENCODED.fullmatch(text):
        raise ValueError("not URL-safe Base64")
    return urlsafe_b64decode(f"{text}==")
