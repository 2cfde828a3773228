"""Matches a name as a help desk hears it, regardless of case, accents, punctuation and the order of its words."""

import re
import unicodedata

_SPELLED_OUT = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})
_WITHOUT_DECOMPOSITION = str.maketrans(
    {"ø": "o", "ł": "l", "đ": "d", "ð": "d", "ħ": "h", "\u0131": "i", "æ": "ae", "œ": "oe", "þ": "th"}
)
_IGNORED = re.compile(r"[\u0300-\u036f\u200c\u200d'`\u2018\u2019\u02bc]")
"""Accents, joiners and apostrophes. Other marks, such as the vowel signs of Indic scripts, distinguish names."""
_PUNCTUATION = re.compile(r'[-.,;/"()\u00b7\u30fb\u2010-\u2015]')
_SPELLED_UMLAUT = re.compile(r"(?<=[aou])e")


class NameSearch:
    """A search for the people whose names contain every word of ``text``. A text without words finds nobody."""

    def __init__(self, text: str) -> None:
        spellings = map(_spell, _PUNCTUATION.sub(" ", text).split())
        self._words = [word for word in spellings if all(word)]

    def matches(self, *names: str) -> bool:
        """Return whether each word is part of one of a person's ``names``."""
        plain, spelled_out = _spell(_PUNCTUATION.sub("", " ".join(names)))
        known = f"{plain} {spelled_out} {_SPELLED_UMLAUT.sub('', plain)}"
        return bool(self._words) and all(any(form in known for form in word) for word in self._words)


def _spell(text: str) -> tuple[str, str]:
    """Return the two ways to write a text without accents, as ``muller`` and ``mueller`` for ``Müller``."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    return _strip_accents(folded), _strip_accents(folded.translate(_SPELLED_OUT))


def _strip_accents(text: str) -> str:
    stripped = _IGNORED.sub("", unicodedata.normalize("NFD", text)).translate(_WITHOUT_DECOMPOSITION)
    return unicodedata.normalize("NFC", stripped)  # A Korean syllable must not match the start of another.
