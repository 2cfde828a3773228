"""The addresses of the approval page.

``/pay/SECRET`` is a payment request. ``/pay/ACCOUNT~ID`` and ``/send/ACCOUNT~ID`` are transfers, whose payer
enters the amount. The ID is the payment ID, so a reload, a second tab and a new login lead to the same payment.

Pages under /pay/ use the approval session, with which the gateway pays only merchants. Pages under /send/ use the
console's session (`nodes.web.base.cookies`).
"""

import re
from typing import NamedTuple
from urllib.parse import unquote
from uuid import UUID

from interbank import NotFound
from interbank.names import split_account
from interbank.v1.checkout_pb2 import DirectTransfer
from interbank.v1.payment_pb2 import Payment
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.options import ConsoleOptions

SEND_PATH = "/send/"
_ACCOUNT = r"\w[\w.-]{0,63}@[\w-]{1,64}"
_TRANSFER = _ACCOUNT + "~[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
ACCOUNT_CODE = f"/to/{_ACCOUNT}"
"""The pattern of the path in an account's QR code. The scanner's script also evaluates it."""
REQUEST_CODE = rf"{APPROVAL_PATH}[\w-]{{43}}"
"""The pattern of the path in a payment request's QR code. The scanner's script also evaluates it."""
APPROVAL_PAGE = re.compile(rf"{REQUEST_CODE}|(?:{APPROVAL_PATH}|{SEND_PATH}){_TRANSFER}", re.ASCII)


def read_account(text: str, config: ConsoleOptions) -> tuple[str, str] | None:
    """Return the user and the bank of an account that was typed, or None. The only bank may be left out."""
    account = unquote(text.removeprefix(config.link("/to/")))  # A barcode scanner types the whole link.
    return split_account(account if "@" in account else account + config.bank_suffix)


class Link(NamedTuple):
    """An approval page. It has either the ``secret`` of a payment request, or a ``payee`` and a ``payment_id``."""

    prefix: str
    secret: str = ""
    payee: str = ""
    payment_id: str = ""

    @property
    def url(self) -> str:
        """The path of the page."""
        return self.prefix + (self.secret or f"{self.payee}~{self.payment_id}")

    @property
    def is_transfer(self) -> bool:
        """Whether the payer enters the amount, as opposed to approving a payment request."""
        return not self.secret

    @property
    def is_in_console(self) -> bool:
        """Whether the page uses the console's session, as opposed to the approval session."""
        return self.prefix == SEND_PATH

    @property
    def transfer(self) -> DirectTransfer | None:
        """The transfer without its amount, or None for a payment request."""
        return DirectTransfer(payment_id=self.payment_id, payee_account=self.payee) if self.is_transfer else None

    def to_receipt(self, payment: Payment) -> Link:
        """Return the page that shows another payment of the same payer, in the same session."""
        return Link(self.prefix, payee=payment.payee_account, payment_id=payment.payment_id)

    def after_decline(self) -> Link:
        """Return the link for another try at a transfer. It is the same in every tab, so only one of them pays."""
        return self._replace(payment_id=str(UUID(int=(UUID(self.payment_id).int + 1) % 2**128)))


def parse_link(path: str) -> Link:
    """Return the approval page to which a path, such as ``/pay/SECRET/login``, belongs. Raises `NotFound`."""
    url = "/".join(path.split("/")[:3])
    if not APPROVAL_PAGE.fullmatch(url):
        raise NotFound("this payment link is not valid")
    prefix, _, name = url.rpartition("/")
    payee, _, payment_id = name.partition("~")
    return Link(f"{prefix}/", "", payee, payment_id) if payment_id else Link(f"{prefix}/", name)
