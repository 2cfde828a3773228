"""Makes untrusted text safe for a terminal: escapes what would move the cursor, change colours or reverse text."""

JOINERS = "\u200c\u200d"
"""Zero-width characters that control how adjacent letters join; Marathi, Persian and emoji need them."""


def escape_unprintable(text: str) -> str:
    """Return the text with unprintable characters escaped as in Python."""
    if text.isprintable():
        return text
    return "".join(
        letter if letter.isprintable() or letter in JOINERS else letter.encode("unicode_escape").decode()
        for letter in text
    )
