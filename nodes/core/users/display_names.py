"""Display names, which let a payer check who owns an account, and contacts, which tell namesakes apart for staff.

Both must be erasable, so they are not part of a `User` record, and no hash chain or text log may contain
them. That includes error messages. See docs/reference/personal-data.md.
"""

import re
import unicodedata
from collections.abc import Collection, Mapping

from interbank.sanitize import describe_character
from nodes.core.models import Record
from nodes.core.users.merchants import MerchantNames, validate_merchant_name
from nodes.core.users.name_search import list_spellings
from nodes.core.users.registry import RegistryError, User

CONTACT_SEPARATOR = ", "
"""Joins the email address and the member number of an imported member."""
_CONTACT_MAX = 200
_PUNCTUATION = " .-'\u2019\u00b7\u30fb\u200c\u200d"
_RELATION = re.compile(r"(?<= )[a-z]/[a-z]\.?(?= )", re.IGNORECASE)
"""Matches an abbreviation such as s/o (son of), d/o or a/l, which is part of names in India and Southeast Asia."""
_TITLES = re.compile(
    r"(?:(?:[^\W\d]+-)?[^\W\d]{2,}\.(?:in |a |[- ])?|[a-z]\. ?"
    r"|(?i:dr|prof|professor|professorin|doctor|doktor|pd|mr|mrs|ms|mx|miss|sir|herr|frau|mme|rev|shri|smt) )*"
)
"""Matches the titles before a name: every abbreviation except an initial, and some words without a full stop."""
_SUFFIXES = re.compile(r"(?: (?:[JS]n?r|jun|sen|II|III|IV|Ph\.?D|M\.?D|MBA|Esq|[BM]\.? ?Sc|[BM]\.A|LL\.?M)\.?)+$")


class DisplayName(Record, frozen=True):
    """A user's display name and contact. An erased value is empty, and overrides older copies in a recovery."""

    user: str
    text: str
    set_at_us: int
    """When the name was set or erased. It increases with every change, even if the clock is set back."""
    contact: str = ""
    """The user's email address or member number. Only staff may see it."""
    contact_set_at_us: int = 0
    """Like ``set_at_us``, for the contact. Each time is 0 if its value has never been set."""
    language: str = ""
    """The language tag for the user's mails, such as ``de``, or an empty string."""
    indexed_address: str = ""
    """The contact's address in lower case, which the store derives. It only finds candidates."""
    spellings: str = ""
    """The result of `spell_out`, which the store derives too. A row of an earlier release may still lack it."""

    @property
    def is_contact_erased(self) -> bool:
        """Whether the user has no contact because it was erased, or because the name was."""
        return not self.contact and bool(self.contact_set_at_us or (self.set_at_us and not self.text))


def parse_contact(text: str) -> str:
    """Return an email address or member number without surplus spaces, or raise `ValueError`. It may be empty."""
    contact = " ".join(unicodedata.normalize("NFC", text).split())
    if len(contact) > _CONTACT_MAX or not contact.isprintable():
        raise ValueError(f"must consist of at most {_CONTACT_MAX} visible characters")
    return contact


def parse_display_name(text: str) -> str:
    """Return a display name in Unicode's composed form (NFC), or raise `ValueError`.

    Symbols and brackets are refused, because they could imitate the mark that identifies a merchant.
    """
    name = validate_merchant_name(unicodedata.normalize("NFC", text))
    for character in _RELATION.sub("", name):
        if character not in _PUNCTUATION and not unicodedata.category(character).startswith(
            ("L", "Mn", "Mc", "Nd")
        ):
            raise ValueError(
                "must start with the given name, and contain only letters, digits, spaces, hyphens, apostrophes"
                f" and full stops: remove {describe_character(character)}"
            )
    return name


def shorten_name(name: str) -> str:
    """Return the form of a display name that other customers see: ``Anna S.`` for ``Dr. Anna Maria Schmidt``.

    A name of one word is reduced to its initial. A name in Chinese, Japanese or Korean script begins with a family
    name that many people share, so it is masked instead: ``王*明`` for ``王小明``, and ``*伟`` for ``王伟``.
    """
    wide = [letter for letter in name if letter.isalpha() and unicodedata.east_asian_width(letter) == "W"]
    if len(wide) > 1:
        first, *middle, last = wide
        return f"{first if middle else ''}*{last}"
    bare = _SUFFIXES.sub("", _TITLES.sub("", name, count=1)) or name
    if not (words := [word for word in bare.split() if any(map(str.isalnum, word))]):
        return ""
    *given, family = words
    return " ".join([*given[:1], next(filter(str.isalnum, family)) + "."])


def spell_out(row: DisplayName) -> str:
    """Return the spellings of what other customers see of a user, a bar, and those of what only staff see."""
    if not (row.text or row.contact):
        return ""
    return f"{list_spellings(row.user, shorten_name(row.text))}|{list_spellings(row.text, row.contact)}"


def refuse_merchant_names(names: Mapping[str, str], merchants: MerchantNames) -> None:
    """Raise `RegistryError` if one of ``names``, which are keyed by user, is another user's merchant name."""
    for user, text in names.items():
        if (holders := merchants.holders(text)) and user not in holders:
            raise RegistryError(
                f"the display name given for {user} is the name of a merchant: add a middle name or an initial"
            )


def has_left(user: User, retired_banks: Collection[str]) -> bool:
    """Return whether all of a user's banks are retired, in which case the name and contact must be erased.

    A user who is only disabled or removed may still own money, and the name shows whose money it is.
    """
    return bool(user.accounts) and all(account.bank in retired_banks for account in user.accounts)
