"""Failpoint triggers that select one payment, with which a sandbox injects its faults.

Unlike a trigger file, any number of these triggers can be armed at once, and all nodes share them. A trigger is a
directory that is named after a fault and a payment. The sandbox and the nodes tell each other how far the fault
has come by creating empty files in it, called *marks*, which survive a SIGKILL.

A process sees no triggers unless `nodes.common.failpoints.enable_failpoints` has enabled its failpoints.
"""

import os
import shutil
import signal
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

lazy from interbank.group_ids import is_leg_id, sibling_id
lazy from nodes.core.models import IdempotencyKey

ANYONE = ""
"""As the initiator in a trigger's key, this matches every user."""
NEXT_PAYMENT = b""
"""As the payment ID in a trigger's key, this stands for the user's next payment. Such a trigger only pauses the
payment, so that the sandbox can learn its ID and arm a trigger for it."""
POLL_INTERVAL_S = 0.02


class PaymentFault(StrEnum):
    """The faults, under the names that tests use. docs/how-to/testing.md describes them."""

    BANK_CRASHES_BEFORE_VOTE = "bank-crashes-before-vote"
    BANK_CRASHES_AFTER_VOTE = "bank-crashes-after-vote"
    BANK_TIMES_OUT = "bank-times-out"
    GATEWAY_CRASHES_BEFORE_DECISION = "gateway-crashes-before-decision"
    GATEWAY_CRASHES_AFTER_DECISION = "gateway-crashes-after-decision"
    RESPONSE_LOST = "response-lost"
    WEBHOOK_DUPLICATED = "webhook-duplicated"
    WEBHOOK_DELAYED = "webhook-delayed"


WEBHOOK_FAULTS = PaymentFault.WEBHOOK_DUPLICATED, PaymentFault.WEBHOOK_DELAYED


class Mark(StrEnum):
    """The marks of a trigger. The sandbox sets the first two, and the nodes set the others."""

    PAUSED = "paused"
    """The gateway must not start the payment yet."""
    KEEP_DOWN = "keep-down"
    """The gateway must not restart yet."""
    ARRIVED = "arrived"
    """The paused payment, whose ID in hexadecimal is the suffix, is waiting at the gateway."""
    VOTING = "voting"
    """The payer's bank, whose name is the suffix, has received the prepare. A decision does not name that bank."""
    DECIDED = "decided"
    FIRED = "fired"
    UNREAD = "unread"
    """The webhook sender has not yet read the payment's events. There is one such mark for each endpoint."""


@dataclass(frozen=True, slots=True)
class PaymentTrigger:
    """A trigger, which is armed while the directory ``path`` exists."""

    path: Path
    fault: PaymentFault

    def mark(self, mark: Mark, suffix: str = "") -> bool:
        """Set a mark. Return False if it was already set, or if the trigger is no longer armed."""
        try:
            (self.path / (mark + suffix)).touch(exist_ok=False)
        except FileExistsError, FileNotFoundError:
            return False
        return True

    def clear(self, mark: Mark, suffix: str = "") -> bool:
        """Remove a mark, and return whether it was set."""
        try:
            (self.path / (mark + suffix)).unlink()
        except FileNotFoundError:
            return False
        return True

    def has(self, mark: Mark) -> bool:
        """Return whether a mark is set, with any suffix."""
        return bool(self.list_suffixes(mark))

    def list_suffixes(self, mark: Mark) -> list[str]:
        """Return the suffixes with which a mark is set."""
        return [name.removeprefix(mark) for name in _list(self.path) if name.startswith(mark)]

    def arm(self) -> None:
        """Arm the trigger, and keep any marks."""
        self.path.mkdir(parents=True, exist_ok=True)

    def disarm(self) -> None:
        """Disarm the trigger, and remove its marks."""
        while self.path.exists():  # A node may add a mark during the removal.
            shutil.rmtree(self.path, ignore_errors=True)

    def crash_once(self) -> None:
        """Kill this process, unless the trigger has already fired."""
        if self.mark(Mark.FIRED):
            os.kill(os.getpid(), signal.SIGKILL)


class PaymentTriggers:
    """The triggers of a cluster. They are kept next to ``trigger_file``, which may belong to any of its nodes."""

    def __init__(self, trigger_file: Path) -> None:
        self._folder = trigger_file.with_name("payments")

    def __bool__(self) -> bool:
        return bool(_list(self._folder))

    def at(self, key: IdempotencyKey, fault: PaymentFault) -> PaymentTrigger:
        """Return the trigger for a payment and a fault, whether or not it is armed."""
        payment_id, initiator = key
        return PaymentTrigger(self._folder / f"{fault}.{payment_id.hex()}.{initiator.encode().hex()}", fault)

    def find(self, key: IdempotencyKey, *faults: PaymentFault) -> list[PaymentTrigger]:
        """Return the armed triggers that select this payment for one of ``faults``.

        The trigger for the first leg of a payment group selects all of its legs.
        """
        payment_id, initiator = key
        if payment_id != NEXT_PAYMENT and is_leg_id(payment_id):
            key = sibling_id(payment_id, 0), initiator
        candidates = (self.at(each, fault) for fault in faults for each in (key, (key[0], ANYONE)))
        return [trigger for trigger in candidates if trigger.path.exists()]

    def wait_while_kept_down(self) -> None:
        """Block while any trigger has the mark `Mark.KEEP_DOWN`."""
        while any((self._folder / name / Mark.KEEP_DOWN).exists() for name in _list(self._folder)):
            time.sleep(POLL_INTERVAL_S)


def _list(folder: Path) -> list[str]:
    try:
        return [path.name for path in folder.iterdir()]
    except FileNotFoundError:
        return []
