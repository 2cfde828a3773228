"""What becomes of a mail that the server refuses.

A refusal rarely says whether it concerns the recipient, or everybody. Providers report a sending limit with the
same bare 550 as an unknown address, and a wrong setting with codes of any kind. A refused mail is therefore *in
doubt*, until the server refuses it and accepts another mail directly afterwards. The sender brings that about by
offering the mails in doubt just before the next mail. An acceptance at any other time proves nothing, because
limits come and go.

| The refusal                                | The mail is given up                          |
| ------------------------------------------ | --------------------------------------------- |
| Can only concern the recipient             | At once.                                      |
| Any other, while another mail is in doubt  | Never, because the server may be at fault.    |
| Permanent (5xx), and no longer in doubt    | Now that the server has repeated the refusal. |
| Any other                                  | After four days.                              |

Source: RFC 5321, section 4.5.4.1; RFC 3463 (enhanced status codes).
"""

import re
from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.users.mail import Mail

GIVE_UP_AFTER_US = 4 * 86_400_000_000
_RETRY_MAX_S = 900
_CONFIRM_AFTER_US = 10_000_000
_PERMANENT_CODES = range(500, 600)
_NOT_LOCAL = 551
_OF_RECIPIENT = re.compile(r"(^|#)5\.(1\.([1-46]|10)|2\.[12])\b")
"""The address is wrong, or its mailbox is disabled or full. qmail writes the code at the end, as in (#5.1.1)."""


class Refusal(NamedTuple):
    """The server's answer to a mail's recipient or text. ``code`` is 0 if it has hung up or stayed silent."""

    code: int
    concerns_recipient: bool = False


def refusal_of_recipient(code: int, text: str) -> Refusal:
    """Return the refusal that a response to `RCPT TO` stands for.

    Only its codes are read, because servers use words such as "user unknown" for the sender too.
    """
    return Refusal(code, code == _NOT_LOCAL or (code in _PERMANENT_CODES and bool(_OF_RECIPIENT.search(text))))


def postpone(mail: Mail, refusal: Refusal, now_us: int, *, are_others_in_doubt: bool) -> Mail | None:
    """Return a refused mail as it waits for its next attempt, or None if it is given up."""
    if refusal.concerns_recipient:
        return None
    is_permanent = refusal.code in _PERMANENT_CODES
    # A greylisted mail can later run into a sending limit.
    is_repeated = bool(mail.refused_since_us) and is_permanent == (mail.refusal_code in _PERMANENT_CODES)
    is_in_doubt = mail.is_in_doubt or not is_repeated
    since_us = mail.refused_since_us or now_us
    if are_others_in_doubt:
        if is_in_doubt:
            since_us = now_us  # The days on which the server refuses everybody do not count against an address.
    elif (is_permanent and not is_in_doubt) or now_us - since_us >= GIVE_UP_AFTER_US:
        return None
    return replace(
        mail,
        attempts=mail.attempts + 1,
        due_at_us=now_us + min(2**mail.attempts, _RETRY_MAX_S) * 10**6,
        refused_since_us=since_us,
        refusal_code=refusal.code,
        is_in_doubt=is_in_doubt,
    )


def single_out(mail: Mail, refusal: Refusal, now_us: int) -> Mail:
    """Return a mail that was in doubt, after the server has refused it and accepted the very next mail."""
    due_at_us = min(mail.due_at_us, now_us + _CONFIRM_AFTER_US)
    return replace(mail, due_at_us=due_at_us, refusal_code=refusal.code, is_in_doubt=False)
