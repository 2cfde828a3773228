"""Escaping of untrusted text, which could otherwise move a terminal's cursor, change colors or reverse text."""

JOINERS = "\u200c\u200d"
"""Zero-width characters that control how adjacent letters join. Marathi, Persian and emoji need them."""


def escape_unprintable(text: str) -> str:
    """Return ``text`` with each unprintable character replaced by its Python escape sequence."""
    if text.isprintable():
        return text
    return "".join(
        letter if letter.isprintable() or letter in JOINERS else letter.encode("unicode_escape").decode()
        for letter in text
    )
