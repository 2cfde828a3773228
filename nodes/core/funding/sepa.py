"""What every SEPA bank accepts in a payout file: its version, its size, its countries and its characters."""

import re
import unicodedata

from anyascii import anyascii

from nodes.core.funding.top_up import HOLDER_MAX

PAIN_VERSIONS = "09", "03"
"""The versions of pain.001 in which a payout file can be written. The first is the default."""
PAYOUTS_PER_RUN = 1000
"""The default limit of a run, because some banks accept no more transfers in one batch."""
PAYOUTS_PER_RUN_MAX = 5000
"""The highest limit. The proposal that lists a run's payouts must fit into one message."""
_EURO_AREA = "AT BE BG CY DE EE ES FI FR GR HR IE IT LT LU LV MT NL PT SI SK"
EEA_COUNTRIES = frozenset(f"{_EURO_AREA} CZ DK HU IS LI NO PL RO SE".split())
"""A transfer to any other country must contain a postal address, which the cluster does not keep."""
SEPA_COUNTRIES = EEA_COUNTRIES | {"AD", "AL", "CH", "GB", "GI", "MC", "MD", "ME", "MK", "RS", "SM", "VA"}
"""Source: European Payments Council, EPC409-09, the list of SEPA scheme countries."""
NOT_PROVIDED = "NOTPROVIDED"
"""SEPA's value for a mandatory field whose content is unknown."""

# A bank compares the name with that of the account's holder, and German banks spell umlauts out.
_SPELLINGS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "Ä": "Ae", "Ö": "Oe", "Ü": "Ue", "&": "+"})
_OTHER_CHARACTERS = re.compile(r"[^A-Za-z0-9/?:().,'+-]+")


def sepa_name(name: str) -> str:
    """Return ``name`` as a SEPA transfer can carry it, in 1 to `HOLDER_MAX` basic Latin characters.

    The result is `NOT_PROVIDED` if no letter or digit remains. Applying the function again changes nothing.
    """
    # The library would spell out the names of emoji.
    text = "".join(" " if unicodedata.category(letter) == "So" else letter for letter in name)
    text = anyascii(unicodedata.normalize("NFC", text).translate(_SPELLINGS)).replace("`", "'")
    text = _OTHER_CHARACTERS.sub(" ", text).strip()[:HOLDER_MAX].rstrip()
    return text if any(map(str.isalnum, text)) else NOT_PROVIDED
