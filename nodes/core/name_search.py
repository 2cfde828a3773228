"""Matches a name as a help desk hears it, regardless of case, accents, punctuation, spaces and word order."""

import re
import unicodedata

_SPELLED_OUT = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
_WITHOUT_DECOMPOSITION = str.maketrans(
    {"ø": "o", "ł": "l", "đ": "d", "ð": "d", "ħ": "h", "\u0131": "i", "æ": "ae", "œ": "oe", "þ": "th"}
)
_NEEDS_CATEGORY = re.compile("[^a-z0-9]")
_SPELLED_UMLAUT = re.compile(r"(?<=[aou])e")


class NameSearch:
    """A search for the people whose names contain every word of ``text``. A text without words finds nobody."""

    def __init__(self, text: str) -> None:
        words = "".join(" " if _ends_word(character) else character for character in text).split()
        self._words = [word for word in map(_spell, words) if all(word)]

    def matches(self, *names: str) -> bool:
        """Return whether each word is part of one of a person's ``names``."""
        known = " ".join(
            f"{plain} {spelled_out} {_SPELLED_UMLAUT.sub('', plain)}" for plain, spelled_out in map(_spell, names)
        )
        return bool(self._words) and all(any(form in known for form in word) for word in self._words)


def _ends_word(character: str) -> bool:
    """Return whether a character is punctuation, other than a quotation mark that may stand for an apostrophe."""
    category = unicodedata.category(character)
    return category[0] == "P" and category not in ("Pi", "Pf") and character != "'"


def _spell(text: str) -> tuple[str, str]:
    """Return the two ways to write a text in bare letters, as ``muller`` and ``mueller`` for ``Müller``."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    return _strip(folded), _strip(folded.translate(_SPELLED_OUT))


def _strip(text: str) -> str:
    decomposed = unicodedata.normalize("NFD", text).translate(_WITHOUT_DECOMPOSITION)
    stripped = _NEEDS_CATEGORY.sub(lambda found: found[0] if _is_significant(found[0]) else "", decomposed)
    return unicodedata.normalize("NFC", stripped)  # A Korean syllable must not match the start of another.


def _is_significant(character: str) -> bool:
    category = unicodedata.category(character)
    if category[0] == "M":
        # The combining classes of accents start at 200, and 10 to 36 are the optional vowel points of Semitic
        # scripts. Other marks, such as the vowel signs of Indic scripts, distinguish names.
        combining = unicodedata.combining(character)
        return combining < 200 and not 10 <= combining <= 36
    return category[0] in "LN" and category != "Lm"  # Many apostrophes are modifier letters.
