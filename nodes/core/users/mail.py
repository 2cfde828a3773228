"""Mailed activation links: who gets them, their tokens, and the mails that wait to be sent.

A link is mailed only to the address on record of an ordinary member (`address_for`), and nobody else ever sees it.
Nothing is stored about its token, which is a MAC over everything whose change must void the link. Asking for a
link therefore changes no user and voids no other link, whereas using one voids them all.

Source: the OWASP Forgot Password Cheat Sheet.
"""

import hmac
import re
from collections.abc import Iterator
from enum import IntEnum

import idna
from msgspec import json

from nodes.core.models import Record
from nodes.core.roles import Role
from nodes.core.users.activation import LIFETIME_DAYS, decode_token, encode_token
from nodes.core.users.display_names import DisplayName
from nodes.core.users.registry import Task, User

PAYOUT_HOLD_DAYS = 7
_DAY_US = 86_400_000_000
_ATOM, _LABEL = r"[a-z0-9#$&'*+/=^_~-]+", r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_ADDRESS = re.compile(rf"{_ATOM}(?:\.{_ATOM})*@{_LABEL}(?:\.{_LABEL})+", re.ASCII | re.IGNORECASE)
"""It excludes what mail software may interpret: quotes, comments, encoded words, and routes with % or !."""
_LANGUAGE = re.compile(r"[a-z]{2,3}(?:-[a-z0-9]{2,8}){0,3}", re.ASCII | re.IGNORECASE)
_EXPIRY_BYTES, _MAC_BYTES = 4, 16
_VOIDING_FIELDS = "passkeys", "is_disabled", "merchant"
"""The fields that can change, and change back, under one `User.credential_digest`."""


class MailKind(IntEnum):
    """The kinds of mail, in the order in which they are sent."""

    LINK = 1
    """A link that somebody has asked for."""
    RESET_NOTICE = 2
    """Says that a mailed link has replaced the member's login."""
    ADDRESS_NOTICE = 3
    """Tells the former address that it was replaced or erased."""
    INVITATION = 4


LIFETIMES_US = {MailKind.LINK: 3_600_000_000, MailKind.INVITATION: LIFETIME_DAYS * _DAY_US}
"""How long a link lasts after it was sent."""
_PREFIXES = {MailKind.LINK: "r", MailKind.INVITATION: "i"}


class MailState(IntEnum):
    """How far a mail has come. Only an invitation is kept after it was sent."""

    QUEUED = 0
    SENT = 1
    REJECTED = 2
    """The mail was given up, as `nodes.core.users.mail_refusals` decides."""


class Mail(Record, frozen=True):
    """A mail in the gateway's queue. It contains no link, because the link is made when the mail is sent."""

    id: str
    user: str
    kind: MailKind
    queued_at_us: int
    due_at_us: int
    """When to try next, or when the mail was sent or rejected."""
    state: MailState = MailState.QUEUED
    attempts: int = 0
    """How often the mail was postponed."""
    language: str = ""
    """The language of the page on which a link was requested."""
    address: str = ""
    """The recipient of an `ADDRESS_NOTICE`. Every other mail goes to the address on record."""
    refused_since_us: int = 0
    """Since when the server has been refusing a queued mail, or 0 if it has not refused it."""
    refusal_code: int = 0
    """The SMTP code of the last refusal, or 0 if the server did not answer."""
    is_in_doubt: bool = False
    """Whether the server has refused this queued mail, and may be refusing every other mail too."""


def mail_id(user: str, kind: MailKind) -> str:
    """Return the ID of a user's mail. A newer mail replaces one of the same kind, which bounds the queue."""
    return f"{user} {kind:d}"


def new_mail(user: str, kind: MailKind, now_us: int, language: str = "") -> Mail:
    """Return a mail to the address on record, which is due now."""
    return Mail(mail_id(user, kind), user, kind, now_us, now_us, language=language)


def parse_language(text: str) -> str:
    """Return a language tag such as ``de`` or ``de-CH``, or raise `ValueError`. It may be empty."""
    if text and not _LANGUAGE.fullmatch(text):
        raise ValueError("must be a language tag, such as en or de")
    return text


def restore_dots(text: str) -> str:
    """Remove the zero-width spaces with which our mails keep a user name with dots from becoming a link."""
    return text.replace("\N{ZERO WIDTH SPACE}.", ".")


# -- the rule -------------------------------------------------------------------


def address_in(contact: str) -> str:
    """Return the email address in a contact, or an empty string unless it contains exactly one, which is valid.

    The result is ASCII, so ``a@müller.example`` becomes ``a@xn--mller-kva.example``.
    """
    found = [word for word in re.split(r"[ ,;<>()]", contact) if "@" in word]
    if len(found) != 1:
        return ""
    mailbox, _, domain = found[0].partition("@")
    if not domain.isascii():
        try:
            domain = idna.encode(domain, uts46=True).decode()
        except UnicodeError:
            return ""
    address = f"{mailbox}@{domain}"
    return address if _ADDRESS.fullmatch(address) else ""


def is_ordinary_member(user: User) -> bool:
    """Return whether a user is a customer who is neither a stall nor a cashier, and has no login provider."""
    return user.role is Role.CUSTOMER and not (user.merchant or user.identity)


def address_for(user: User, contact: str) -> str:
    """Return the address to which a user's links are mailed, or an empty string if the user gets none."""
    is_secured = user.secured_at_us and not (user.password_digest or user.passkeys)
    qualifies = is_ordinary_member(user) and user.is_enabled and not (is_secured or user.mail_links_off)
    return address_in(contact) if qualifies else ""


def is_invited_by_mail(user: User) -> bool:
    """Return whether the user's unused invitation is a mailed one."""
    return bool(user.activation and user.activation.is_mailed)


def expiry_us(invitation: Mail | None, user: User, now_us: int) -> int:
    """Return when a user's mailed invitation expires. One that cannot arrive or be used has already expired."""
    if invitation is None or invitation.state is MailState.REJECTED:
        return min(now_us, user.changed_at_us)
    sent_at_us = invitation.due_at_us if invitation.state is MailState.SENT else now_us
    return sent_at_us + LIFETIMES_US[MailKind.INVITATION]


def held_until_us(user: User, now_us: int) -> int:
    """Return when the hold on a user's payouts ends, or 0 if there is none. Every mailed link starts one."""
    until_us = user.mail_reset_at_us + PAYOUT_HOLD_DAYS * _DAY_US
    return until_us if user.mail_reset_at_us and now_us < until_us else 0


def _is_forgotten(user: User, contact: str) -> bool:
    """Return whether a user has left and has no contact. A lock is no departure: one operator can set it."""
    task = user.fingerprint
    is_offboarded = user.is_disabled and task is not None and task.task is Task.OFFBOARD and not task.is_partial
    return not contact and (is_offboarded or user.is_removed or user.is_unenrolled)


def mails_after_change(users: tuple[User, User], rows: tuple[DisplayName, DisplayName]) -> Iterator[Mail]:
    """Yield the mails that a change causes. Each pair contains the old value and the new, stamped one."""
    (old, new), now_us = users, users[1].changed_at_us
    before, after = (address_in(row.contact) for row in rows)
    is_moved = before.lower() != after.lower()
    # A corrected address gets the invitation that went astray.
    is_new = new.activation != old.activation or rows[0].contact != rows[1].contact
    if is_new and is_invited_by_mail(new) and address_for(new, rows[1].contact):
        yield new_mail(new.name, MailKind.INVITATION, now_us)
    if new.mail_reset_at_us != old.mail_reset_at_us and (old.password_digest or old.passkeys):
        yield new_mail(new.name, MailKind.RESET_NOTICE, now_us)
    # A locked member is told too, or a lock would hide the change. Only the erasure of a former member is silent.
    is_member = is_ordinary_member(old) or is_ordinary_member(new)
    if before and is_moved and is_member and not _is_forgotten(new, rows[1].contact):
        key = f"{mail_id(new.name, MailKind.ADDRESS_NOTICE)} {now_us}"  # A second change must not replace it.
        yield Mail(key, new.name, MailKind.ADDRESS_NOTICE, now_us, now_us, address=before)


def is_obsolete(mail: Mail, user: User, before: DisplayName, after: DisplayName) -> bool:
    """Return whether to delete a stored mail after a change to its user, whose row was ``before``."""
    if mail.kind is MailKind.ADDRESS_NOTICE:
        return _is_forgotten(user, after.contact)
    if not (user.is_enabled or after.contact):
        return True
    if mail.state is MailState.REJECTED:
        is_used = mail.kind is MailKind.INVITATION and not is_invited_by_mail(user)
        return is_used or address_in(before.contact) != address_in(after.contact)
    if mail.kind is MailKind.RESET_NOTICE:
        return False
    return not address_for(user, after.contact) or (
        mail.kind is MailKind.INVITATION and not is_invited_by_mail(user)
    )


# -- tokens ---------------------------------------------------------------------


class LinkSigner(Record, frozen=True):
    """Makes and verifies the tokens of mailed links. ``era`` must change with every recovery of the gateway."""

    key: bytes
    era: str

    def issue(self, kind: MailKind, user: User, row: DisplayName, now_us: int) -> str:
        """Return a new token, or an empty string if the user gets no such link."""
        return self._sign(kind, user, row, ((now_us + LIFETIMES_US[kind]) // 10**6).to_bytes(_EXPIRY_BYTES))

    def verify(self, token: str, user: User, row: DisplayName, now_us: int) -> MailKind | None:
        """Return the kind of mail that contained a token, or None unless the token is valid for the user now."""
        expiry = decode_token(token)[:_EXPIRY_BYTES]
        if (kind := mailed_kind(token)) and now_us < int.from_bytes(expiry) * 10**6:
            return (
                kind if hmac.compare_digest(token.encode(), self._sign(kind, user, row, expiry).encode()) else None
            )
        return None

    def _sign(self, kind: MailKind, user: User, row: DisplayName, expiry: bytes) -> str:
        is_invitation = kind is MailKind.INVITATION
        if not (address := address_for(user, row.contact)) or (is_invitation and not is_invited_by_mail(user)):
            return ""
        login = user.credential_digest, [user.set_at_us.get(name, 0) for name in _VOIDING_FIELDS]
        invitation = user.activation if is_invitation else None
        signed = self.era, kind, expiry, user.name, login, address, row.contact_set_at_us, invitation
        mac = hmac.digest(self.key, json.encode(signed), "sha256")[:_MAC_BYTES]
        return encode_token(_PREFIXES[kind], expiry + mac, user.name)


def mailed_kind(token: str) -> MailKind | None:
    """Return the kind of mail from which an unverified token claims to come, or None if it was not mailed."""
    return next((kind for kind, prefix in _PREFIXES.items() if token.startswith(prefix)), None)
