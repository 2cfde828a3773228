"""The texts of the mails to members, in each language of ``locales``.

A mail contains no text that a member or an operator has chosen, such as a display name, except the login name.
"""

import re
from functools import cache
from gettext import NullTranslations
from pathlib import Path
from typing import NamedTuple

from nodes.presentation.catalogues import load_catalogues

LOCALES_FOLDER = Path(__file__).parent / "locales"


class MailText(NamedTuple):
    """The subject of a mail, and its body as plain text."""

    subject: str
    body: str


@cache
def list_languages() -> dict[str, NullTranslations]:
    """Return the catalogues by their language tag in lower case, such as ``de`` or ``pt-br``."""
    return {
        str(locale).replace("_", "-").lower(): each for locale, each in load_catalogues(LOCALES_FOLDER).items()
    }


def choose_language(*wanted: str) -> str:
    """Return the first of these language tags that has a catalogue, possibly without its region, or ``en``."""
    tags = (tag for each in wanted for tag in (each.lower(), each.lower().partition("-")[0]))
    return next((tag for tag in tags if tag in list_languages()), "en")


def write_mail(
    kind: str, language: str, *, service: str, user: str, link: str = "", has_lost_request: bool = False
) -> MailText:
    """Return a mail. ``kind`` is the name of a `MailKind`, and ``language`` is a result of `choose_language`."""
    _ = list_languages()[language].gettext
    if_not_you = _("If you did not expect this, contact the staff of %(service)s at once.")
    subject, *paragraphs = {
        "INVITATION": (
            _("Your invitation to %(service)s"),
            _("You are invited to use %(service)s. Open this link to set up your login:"),
            "%(link)s",
            _(
                "The link works once, and for seven days. After that, you can ask for a new one on the login page."
                " Do not forward this email, because the link opens your wallet."
            ),
        ),
        "LINK": (
            _("Your new link for %(service)s"),
            _("Somebody has asked for a new link to your wallet at %(service)s. Open it to set up a new login:"),
            "%(link)s",
            _(
                "The link works once, and for one hour. Do not forward this email. If you did not ask for the"
                " link, ignore it: your login stays as it is."
            ),
        ),
        "RESET_NOTICE": (
            _("Your login at %(service)s was replaced"),
            _(
                "A link that was sent to this address has been used to set up a new login at %(service)s. Your"
                " earlier password and passkeys no longer work."
            ),
            if_not_you,
        ),
        "ADDRESS_NOTICE": (
            _("Your email address at %(service)s was changed"),
            _("%(service)s no longer sends the links to your wallet to this address."),
            if_not_you,
        ),
    }[kind]
    if has_lost_request and kind == "RESET_NOTICE":
        paragraphs.append(
            _("For your safety, your payout request was cancelled. To get your money, ask again in your wallet.")
        )
    values = {"service": _unlink(service), "user": _unlink(user), "link": link}
    body = "\n\n".join([*paragraphs, _("Your user name: %(user)s")])
    return MailText(subject % (values | {"service": service}), f"{body % values}\n")


def _unlink(text: str) -> str:
    """Keep a mail program from turning a name such as ``evil.example`` or ``https://evil`` into a link."""
    return re.sub(r"\.(?=\w)|:(?=/)", "\N{ZERO WIDTH SPACE}\\g<0>", text)
