"""Loads gettext catalogues. The source text is English, and each other language is one file such as ``de.po``."""

from gettext import GNUTranslations, NullTranslations
from io import BytesIO
from pathlib import Path

from babel import Locale
from babel.messages.mofile import write_mo
from babel.messages.pofile import read_po

ENGLISH = Locale("en")


def load_catalogues(folder: Path) -> dict[Locale, NullTranslations]:
    """Compile the catalogues of a folder in memory, and return them by locale, beginning with English."""
    catalogues = {ENGLISH: NullTranslations()}
    for path in sorted(folder.glob("*.po")):
        compiled = BytesIO()
        write_mo(compiled, read_po(BytesIO(path.read_bytes())))
        catalogues[Locale.parse(path.stem)] = GNUTranslations(BytesIO(compiled.getvalue()))
    return catalogues
