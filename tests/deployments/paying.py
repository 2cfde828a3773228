"""The program behind `Payer`, which runs in the payer's directory: ``pay TIMEOUT`` or ``report``."""

import json
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

from interbank import Client, ClientError, NotFound, Unavailable

PAYER, PAYEE = "alice@ICICI", "bob@HDFC"
ANSWERS, OPENING, STOP = Path("answers"), Path("opening-balances"), Path("stop")
INTERVAL_S = 0.5


def connect() -> Client:
    return Client(Path("address").read_text(), "certs", "shell")


def balance_minor(account: str) -> int:
    user, bank = account.split("@")
    with connect() as client:
        client.login(user, f"{user}123")
        balances = client.balances(bank).balances
    if not balances or balances[0].held_minor:
        raise Unavailable(f"{account} is unavailable, or has a payment in flight")
    return balances[0].posted_minor


def pay_once(client: Client, timeout: float) -> dict[str, object]:
    key, sent = f"payer-{uuid.uuid4().hex}", time.time()
    try:
        result = client.pay(PAYER, PAYEE, "0.01", "INR", idempotency_key=key, timeout=timeout)
        answer = {
            "outcome": result.outcome,
            "reason": result.reason,
            "may_have_moved": result.outcome == "committed",
        }
    except ClientError as error:
        answer = {"outcome": "error", "reason": repr(error), "may_have_moved": error.may_have_moved}
    return {"key": key, "sent": sent, "answered": time.time(), **answer}


def pay(timeout: float) -> None:
    with connect() as client, ANSWERS.open("a", buffering=1) as answers:
        while not STOP.exists():
            try:
                client.login("alice", "alice123")
                if not OPENING.exists():
                    OPENING.write_text(json.dumps({account: balance_minor(account) for account in (PAYER, PAYEE)}))
                break
            except ClientError as error:
                sys.stderr.write(f"cannot start yet: {error!r}\n")
                time.sleep(2)
        while not STOP.exists():
            answers.write(json.dumps(pay_once(client, timeout)) + "\n")
            time.sleep(INTERVAL_S)


def report() -> None:
    committed = []
    with connect() as client:
        client.login("alice", "alice123")
        for line in ANSWERS.read_text().splitlines():
            key = json.loads(line)["key"]
            with suppress(NotFound):
                outcome = client.payment(key).outcome
                assert outcome != "pending", f"{key} is still in flight"
                if outcome == "committed":
                    committed.append(key)
    changes = [balance_minor(account) - opening for account, opening in json.loads(OPENING.read_text()).items()]
    json.dump({"committed": committed, "changes_minor": changes}, sys.stdout)


if __name__ == "__main__":
    if sys.argv[1] == "pay":
        pay(float(sys.argv[2]))
    else:
        report()
