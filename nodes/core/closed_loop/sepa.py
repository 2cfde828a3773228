"""Writes names in the basic Latin character set, which is the only one that every SEPA bank must accept."""

import re
import unicodedata

from anyascii import anyascii

from nodes.core.closed_loop.top_up import HOLDER_MAX

PAIN_VERSIONS = "09", "03"
"""The versions of pain.001 in which a payout file can be written. The first is the default."""
NOT_PROVIDED = "NOTPROVIDED"
"""SEPA's value for a mandatory field whose content is unknown."""

# A bank compares the name with that of the account's holder, and German banks spell umlauts out.
_SPELLINGS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "Ä": "Ae", "Ö": "Oe", "Ü": "Ue", "&": "+"})
_OTHER_CHARACTERS = re.compile(r"[^A-Za-z0-9/?:().,'+-]+")


def sepa_name(name: str) -> str:
    """Return ``name`` as a SEPA transfer can carry it, in 1 to `HOLDER_MAX` characters.

    The result is `NOT_PROVIDED` if no letter or digit remains. Applying the function again changes nothing.
    """
    # The library would spell out the names of emoji.
    text = "".join(" " if unicodedata.category(letter) == "So" else letter for letter in name)
    text = anyascii(unicodedata.normalize("NFC", text).translate(_SPELLINGS)).replace("`", "'")
    text = _OTHER_CHARACTERS.sub(" ", text).strip()[:HOLDER_MAX].rstrip()
    return text if any(map(str.isalnum, text)) else NOT_PROVIDED
