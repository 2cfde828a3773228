"""Hands the queued mails to their sender, and records what became of them. Call these in an engine query.

`LiveRegistry.commit_users` and `link_requests` fill the queue, and then set `LiveRegistry.mail_queued`.
"""

from dataclasses import dataclass, field

from nodes.core.closed_loop.payout_destinations import voided_request_at_us
from nodes.core.users.display_names import DisplayName
from nodes.core.users.mail import LIFETIMES_US, Mail, MailKind, MailState, address_in
from nodes.gateway.batch import GatewayState
from nodes.gateway.registry.live import LiveRegistry
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites


@dataclass(frozen=True, slots=True)
class Letter:
    """What the text of a mail needs. Never log or store it."""

    mail: Mail
    """Its ``user`` is the login name."""
    recipient: str = field(repr=False)
    """An ASCII address, which is safe in a header."""
    language: str
    """A language tag, which need not have a translation. It is empty if the member has none."""
    token: str = field(repr=False)
    """The token of the activation link. It is empty in a notice."""
    is_reset: bool
    """Whether the member already has a password or a passkey."""
    written_at_us: int
    """The time from which the link's lifetime counts."""
    has_lost_request: bool = False
    """Whether her payout request is void, so that she must ask again."""


async def prepare(registry: LiveRegistry, mail: Mail, now_us: int, state: GatewayState) -> Letter | None:
    """Return the letter for a queued mail, with a fresh token.

    If the member no longer qualifies, delete the mail and return None. Also return None if it has been replaced.
    """
    reader, token = state.store.registry, ""
    if not await _is_current(mail, state):
        return None
    user = (await reader.load_users([mail.user])).get(mail.user)
    row = (await reader.load_display_rows([mail.user])).get(mail.user, DisplayName(mail.user, "", 0))
    recipient = mail.address or address_in(row.contact)
    if user and mail.kind in LIFETIMES_US and (signer := await registry.load_link_signer(state)):
        token = signer.issue(mail.kind, user, row, now_us)
    if user and recipient and (token or mail.kind not in LIFETIMES_US):
        is_reset = bool(user.password_digest or user.passkeys)
        destination = await state.store.tables.payouts.load_destination(user.name)
        has_lost_request = bool(voided_request_at_us(destination, user))
        return Letter(mail, recipient, mail.language or row.language, token, is_reset, now_us, has_lost_request)
    await update(mail, None, state)
    return None


async def mark_sent(mail: Mail, now_us: int, state: GatewayState) -> None:
    """Record that the server has accepted a mail. Pass its letter's ``written_at_us``."""
    stored = await state.store.tables.mail.of_users([mail.user])
    if mail not in stored:
        return
    # The address on record works, so the mails that were given up earlier no longer need the staff.
    dropped = [other.id for other in stored if other.state is MailState.REJECTED and not mail.address]
    if mail.kind is MailKind.INVITATION:
        writes = RegistryWrites(mails=[_ended(mail, MailState.SENT, now_us)], dropped_mails=dropped)
    else:
        writes = RegistryWrites(dropped_mails=[mail.id, *dropped])
    await state.store.commit(GatewayChanges(registry=writes))


async def mark_rejected(mail: Mail, now_us: int, state: GatewayState) -> None:
    """Give up a mail. Staff see that, unless it goes to a former address."""
    await update(mail, None if mail.address else _ended(mail, MailState.REJECTED, now_us), state)


def _ended(mail: Mail, outcome: MailState, now_us: int) -> Mail:
    """Return a mail without its refusals, so that it starts afresh if a recovery queues it again."""
    return Mail(mail.id, mail.user, mail.kind, mail.queued_at_us, now_us, outcome, language=mail.language)


async def _is_current(mail: Mail, state: GatewayState) -> bool:
    return mail in await state.store.tables.mail.of_users([mail.user])


async def update(mail: Mail, new: Mail | None, state: GatewayState) -> None:
    """Replace or delete a mail, unless a change to its user has done so while it was being sent."""
    if await _is_current(mail, state):
        writes = RegistryWrites(mails=[new]) if new else RegistryWrites(dropped_mails=[mail.id])
        await state.store.commit(GatewayChanges(registry=writes))
