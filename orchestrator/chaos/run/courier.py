"""A client that pays from an outbox, as a shell does, and may be killed at any time: ``python -m ...courier``.

It saves new payments at random intervals, whether or not the gateway is up, and delivers those that wait. The
outbox records the answers, for the judge to read. Restarted after a kill, it continues with the waiting
payments. When its input ends it saves no more, delivers the rest and exits, with code 0 if none is left. The
first line of its input is the password.
"""

import argparse
import sys
import threading
import time
from pathlib import Path
from random import Random

from interbank import Client, ClientError, DeliveryError, Outbox, OutboxSender, PaymentRequest, new_payment_id
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls

_SAVES_A_S = 8.0
_WAITING_MAX = 100
"""Limits the backlog, since a busy machine may deliver more slowly; all of it must get through in the end."""
_PATIENCE_S = 1.0
_PAUSE_S = 0.05
_RESTS_WITHIN_S = 45.0


def main() -> int:
    """Run until the input ends; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.chaos.run.courier", description=__doc__)
    for name in ("address", "user", "banks"):
        parser.add_argument(f"--{name}", required=True)
    for name in ("outbox", "ca", "certificate", "key"):
        parser.add_argument(f"--{name}", type=Path, required=True)
    flags = parser.parse_args()
    password = sys.stdin.readline().rstrip("\n")
    is_over = threading.Event()
    threading.Thread(target=_wait_for_end, args=(is_over,), daemon=True).start()
    outbox = Outbox(flags.outbox)
    saving = threading.Thread(target=_save_on, args=(outbox, flags.user, flags.banks.split(","), is_over))
    saving.start()
    tls = load_tls(TlsFiles(flags.ca, flags.certificate, flags.key), kind=PeerKind.CLIENT)
    with Client(flags.address, tls) as client:
        _deliver_on(client, outbox, flags.user, password, is_over)
    saving.join()
    return 1 if outbox.waiting(flags.user) else 0


def _wait_for_end(is_over: threading.Event) -> None:
    sys.stdin.read()
    is_over.set()


def _save_on(outbox: Outbox, user: str, banks: list[str], is_over: threading.Event) -> None:
    dice = Random()
    while not is_over.wait(dice.expovariate(_SAVES_A_S)):
        if len(outbox.waiting(user)) >= _WAITING_MAX:
            continue
        payer, payee = dice.sample(banks, 2)
        amount_minor = dice.randint(1, 99)
        outbox.save(
            user, PaymentRequest(new_payment_id(), f"{user}@{payer}", f"bank-0@{payee}", amount_minor, "INR")
        )


def _deliver_on(client: Client, outbox: Outbox, user: str, password: str, is_over: threading.Event) -> None:
    delivery = OutboxSender(outbox, client, user)
    never = threading.Event()
    is_logged_in = False
    gives_up_s = float("inf")
    while outbox.waiting(user) or not is_over.is_set():
        if is_over.is_set():
            gives_up_s = min(gives_up_s, time.monotonic() + _RESTS_WITHIN_S)
        if time.monotonic() > gives_up_s:
            return
        try:
            if not is_logged_in:
                client.log_in(user, password)
            is_logged_in = True
            delivery.deliver_all(until=never, patience_s=_PATIENCE_S)
        except (ClientError, DeliveryError):
            is_logged_in = False
        time.sleep(_PAUSE_S)


if __name__ == "__main__":
    sys.exit(main())
