"""Handles untrusted text by validating memos, and by escaping text for terminals and spreadsheets.

Characters are classified by fixed ranges, because the version of the Unicode database depends on the version of
Python.
"""

import re
import unicodedata

MEMO_MAX = 140
"""The maximum length of a memo, in code points."""

# Control characters, line and paragraph separators, bidirectional overrides, surrogates, noncharacters.
_FORBIDDEN = r"\x00-\x1f\x7f-\x9f\u2028\u2029\u202d\u202e\ud800-\udfff\ufdd0-\ufdef\ufffe\uffff"
_FORBIDDEN_IN_MEMO = re.compile(f"[{_FORBIDDEN}]")
# Also bidirectional embeddings and isolates, and annotations, which affect the text that follows them.
_UNPRINTABLE = re.compile(rf"[{_FORBIDDEN}\u202a-\u202c\u2066-\u206f\ufff9-\ufffb]")
_FORMULA = re.compile(r"""(^|;)(?=[\s"]*[-=+@\uff0d\uff1d\uff0b\uff20])""")
"""Where a spreadsheet would see the start of a formula. In many locales it also splits cells at semicolons."""
_QUOTED_MAX = 80
_COMMON_CHARACTERS = {" ": "a space", ",": "a comma", "\t": "a tab", "\n": "a line break", "\r": "a line break"}


def validate_memo(memo: str) -> None:
    """Raise ValueError unless ``memo`` is one line of at most `MEMO_MAX` characters.

    The error message is written to follow the words "the memo".
    """
    if len(memo) > MEMO_MAX:
        raise ValueError(f"must have at most {MEMO_MAX} characters, but has {len(memo)}")
    if match := _FORBIDDEN_IN_MEMO.search(memo):
        raise ValueError(
            "must be one line of text without control characters,"
            f" but has {describe_character(match[0])} at position {match.end()}"
        )


def is_one_line(text: str) -> bool:
    """Return whether ``text``, of any length, has only the characters that a memo may have."""
    return _FORBIDDEN_IN_MEMO.search(text) is None


def escape_unprintable(text: str) -> str:
    """Escape each character that could move the cursor, change colours or reverse text in a terminal."""
    return _UNPRINTABLE.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def escape_formula(text: str) -> str:
    """Put an apostrophe before each part of a CSV cell that a spreadsheet would run as a formula."""
    return _FORMULA.sub(r"\1'", text)


def describe_character(character: str) -> str:
    """Name a character so that a person finds it: ``'!'``, or ``an invisible character (no-break space)``."""
    if common := _COMMON_CHARACTERS.get(character):
        return common
    if not (name := unicodedata.name(character, "").lower()):
        return "a control character"
    if not character.isprintable():
        return f"an invisible character ({name})"
    # The name tells a letter from its look-alike in another alphabet.
    return repr(character) if character.isascii() else f"{character!r} ({name})"


def quote(text: str) -> str:
    """Return rejected input for an error message: quoted, shortened, and with invisible characters escaped."""
    return repr(text[:_QUOTED_MAX]) + ("..." if len(text) > _QUOTED_MAX else "")
