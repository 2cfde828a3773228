"""The history as a table of steps, and the probes that use whatever the history has left open.

The name of a step is also its idempotency key, and identifies its transaction in the paths of observations.
Amounts are in rupees, unless their name says otherwise.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from interbank import ClientError, MandateTerms, NewApiKey, PaymentOrder
from interbank.deadlines import deadlines
from interbank.names import payment_id_from_key, transaction_id_from_key
from interbank.v1 import access_pb2, account_pb2, admin_pb2, api_key_pb2, payment_pb2, payout_pb2, payout_pb2_grpc
from interbank.v1.operator_pb2 import FoundPayment, SearchPaymentsRequest
from interbank.v1.settlement_pb2 import CloseWindowRequest, GetWindowRequest, SettleWindowRequest
from nodes.core.models import Kind, Reason
from nodes.security.passwords import hash_password
from orchestrator.admin.money.payments import search_payments
from orchestrator.admin.money.payouts import PAYOUT_TIMEOUT_S, list_payouts
from orchestrator.config.paths import ClusterFolder
from tests.history.cluster import Clients
from tests.support import camt
from tests.support.http_api import await_payments
from tests.support.payout_evidence import vouch_for_accounts
from tests.support.timing import wait_until

Action = Callable[[Clients, str], Any]
"""Takes the clients and the name of the step."""

FIRST_PASSWORD, SECOND_PASSWORD = "the first password", "the second password"
BY_EVE = "--reason", "case 12", "--by", "eve"
_TEXTS = {"memo": "tea", "metadata": {"order": "1"}}
_TERMS = MandateTerms(per_charge_minor=6000, per_period_minor=10_000, period="day")
_SECOND = timedelta(seconds=1)


class Step(NamedTuple):
    """``expected`` is the kind of transaction that commits, or the reason of the decline, if there is either.

    A step that ``is_idempotent`` is repeated whenever the cluster is observed.
    """

    name: str
    action: Action
    expected: Kind | Reason | None = None
    is_idempotent: bool = True


def once(name: str, action: Action, expected: Kind | None = None) -> Step:
    return Step(name, action, expected, is_idempotent=False)


# -- actions of customers -----------------------------------------------------------


def order(user: str, method: str, *args: Any, **options: Any) -> Action:
    """Call a method of the user's client, with the step's name as the idempotency key."""
    return lambda clients, name: getattr(getattr(clients, user), method)(*args, idempotency_key=name, **options)


def by_alice(step: str) -> str:
    """Return the id of the transaction that alice has ordered in a step. Only she can name it by its key."""
    return transaction_id_from_key(step, "alice")


def pay(payer: str, payee: str, amount: str, **options: Any) -> Action:
    return order(payer.partition("@")[0], "pay", payer, payee, amount, "INR", **options)


def pay_group(payer: str, *payees: str) -> Action:
    legs = [PaymentOrder.create(payer, payee, "2", "INR", **_TEXTS) for payee in payees]
    return order(payer.partition("@")[0], "pay_group", legs)


def authorize(payer: str, amount: str, **options: Any) -> Action:
    return order("alice", "authorize", payer, "bob@HDFC", amount, "INR", **options)


def request(amount: str | None, **options: Any) -> Action:
    texts = {"description": "tea", "metadata": {"cart": "2"}, "return_url": "https://shop.example/thanks"}
    return order("shop", "create_payment_request", "shop@HDFC", amount, "INR", **texts, **options)


def approve(step: str, account: str = "alice@ICICI") -> Action:
    def action(clients: Clients, name: str) -> Any:
        asked = clients.results[step]
        return clients.alice.approve(asked.url, account, grants_mandate=bool(asked.mandate), idempotency_key=name)

    return action


def charge(grant: str, amount: str, **options: Any) -> Action:
    return lambda clients, name: clients.shop.charge(
        clients.results[grant].mandate_id, amount, "INR", idempotency_key=name, **options
    )


def revoke_mandate(grant: str) -> Action:
    return lambda clients, _: clients.alice.revoke_mandate(clients.results[grant].mandate_id)


def grant_as_new_user(step: str, account: str) -> Action:
    return lambda clients, name: clients.log_in(account.partition("@")[0], FIRST_PASSWORD).approve(
        clients.results[step].url, account, grants_mandate=True, idempotency_key=name
    )


def cancel(step: str) -> Action:
    return lambda clients, _: clients.shop.cancel_payment_request(step)


def pay_file(key: str, *amounts: str) -> Action:
    def action(clients: Clients, _: str) -> Any:
        path = clients.cluster.outside / "payments.csv"
        path.write_text("payer,payee,amount\n" + "".join(f"alice@ICICI,bob@HDFC,{amount}\n" for amount in amounts))
        return clients.alice.pay_file(path, key)

    return action


def create_key(*scopes: str, **options: Any) -> Action:
    return lambda clients, name: clients.alice.create_api_key(name, scopes, password="alice123", **options)


def create_pairing_code(clients: Clients, name: str) -> NewApiKey:
    order = api_key_pb2.CreateApiKeyRequest(name=name, password="shop123", scopes=["SCOPE_PAIRING"])
    order.expires_in.FromSeconds(600)
    return NewApiKey.from_proto(clients.shop._query(lambda: clients.shop._stubs.api_keys.CreateApiKey, order))


def pair_till(clients: Clients, _: str) -> NewApiKey:
    """Return a till. When its key is observed, it is denied the balances, whereas the used code is unknown."""
    phone = clients.with_key("pairing-code")
    paired = phone._query(lambda: phone._stubs.api_keys.PairTill, api_key_pb2.PairTillRequest())
    return NewApiKey(key=clients.shop.api_keys()[0], secret=paired.secret)


def revoke_key(step: str) -> Action:
    return lambda clients, _: clients.alice.revoke_api_key(clients.results[step].key.id)


def pay_with_key(step: str, amount: str) -> Action:
    return lambda clients, name: clients.with_key(step).pay(
        "alice@ICICI", "bob@HDFC", amount, "INR", idempotency_key=name
    )


def change_password(user: str) -> Action:
    return lambda clients, _: clients.log_in(user).change_password(f"{user}123", SECOND_PASSWORD)


def open_session(clients: Clients, _: str) -> dict[str, str]:
    """Return the HTTP headers of a new session of bob."""
    bob = clients.http("bob")
    assert bob.log_in()
    return {"authorization": bob.headers["authorization"]}


def end_session(step: str) -> Action:
    return lambda clients, _: (
        clients.http("bob").delete("/v1/sessions/current", headers=clients.results[step]).raise_for_status()
    )


def add_endpoint(clients: Clients, name: str) -> dict[str, Any]:
    return clients.shop_http.register(f"{clients.cluster.receiver.url}/{name}", event_types=["refund.committed"])


def delete_endpoint(step: str) -> Action:
    return lambda clients, _: clients.shop_http.delete(clients.results[step]["path"]).raise_for_status()


def shell(user: str, *lines: str) -> Action:
    return lambda clients, _: clients.cluster.shell(user, *lines)


# -- actions of the operator --------------------------------------------------------


def command(*args: str) -> Action:
    return lambda clients, _: clients.cluster.run(*args)


def change_account(kind: Kind, account: str, amount_minor: int = 0) -> Action:
    fields = {"kind": kind, "account": account, "amount_minor": amount_minor, "currency": "INR", "memo": "case 12"}
    fields["is_cash"] = kind is Kind.DEPOSIT
    return lambda clients, name: clients.operator.call(
        account_pb2.ChangeAccountRequest(payment_id=payment_id_from_key(name), actor="eve", **fields)
    )


def reverse(original_id: str) -> Action:
    fields = {"original_id": original_id, "actor": "eve", "memo": "wrong payee"}
    return lambda clients, name: clients.operator.call(
        account_pb2.ReversePaymentRequest(payment_id=payment_id_from_key(name), **fields)
    )


def recall(transaction_id: str, *answer: str) -> Action:
    """Have HDFC recall a payment to SBI, which answers with the words of ``cluster bank recall``."""

    def action(clients: Clients, _: str) -> Any:
        request = "request", transaction_id, "--reason=duplicate", "--note=case 12"
        recall_id = clients.cluster.report("bank", "recall", *request, "--bank=HDFC")["id"]
        return answer and clients.cluster.run("bank", "recall", *answer, recall_id, "--bank=SBI")

    return action


def add_user(user: str, bank: str, opening_minor: int) -> Action:
    def action(clients: Clients, _: str) -> Any:
        added = admin_pb2.AddUserRequest(name=user, role=access_pb2.ROLE_CUSTOMER, actor="eve", reason="case 12")
        added.password_hash = hash_password(FIRST_PASSWORD)
        added.accounts.add(bank=bank, opening_minor=opening_minor)
        return clients.operator.call(added).user

    return action


def change_user(user: str, **fields: Any) -> Action:
    return lambda clients, _: clients.operator.call(
        admin_pb2.ChangeUserRequest(name=user, actor="eve", reason="case 12", **fields), deadlines.slow_call_s
    )


def enrol(customer: str) -> Action:
    fields = {"name": customer, "subject": f"subject-of-{customer}"}
    return lambda clients, _: list(clients.hdfc.enrol([fields], "a new customer"))


def import_statement(clients: Clients, _: str) -> Any:
    """Import an unmatched credit and a fee with a correction. The real account covers all balances."""
    day = f"{datetime.now(UTC) - timedelta(1):%F}"
    entries = camt.booking(day, "70", "lunch money"), camt.booking(day, "-5", "fee")
    content = camt.file_of(*entries, opening="100000", closing="100060").replace(b'"EUR"', b'"INR"')
    (path := clients.cluster.outside / "statement.xml").write_bytes(content)
    options = "--correct=-5", "--earlier-cash=3", "--yes", *BY_EVE
    return clients.cluster.run("account", "deposit-statement", str(path), *options, expect=3)


def ask_for_payout(user: str, iban: str) -> Action:
    def action(clients: Clients, _: str) -> Any:
        client = clients.log_in(user, FIRST_PASSWORD, certificate="console")
        asked = payout_pb2.RequestPayoutRequest(iban=iban, holder=user.title(), password=FIRST_PASSWORD)
        return client._query(lambda: payout_pb2_grpc.PayoutServiceStub(client._channel).RequestPayout, asked)

    return action


def pay_out(*options: str) -> Action:
    """Plan, start and download a run."""
    return lambda clients, name: clients.cluster.report(
        "payout", "run", "--bank=HDFC", f"--out={clients.cluster.outside / name}", "--yes", "--by=eve", *options
    )


def import_payouts(clients: Clients, _: str) -> Any:
    """Import the statement that sends the café's payout, and sends and returns lena's."""
    day = f"{datetime.now(UTC):%F}"
    cafe, lena = (
        next(list_payouts(clients.operator, payout_pb2.ListPayoutsRequest(user=user))).end_to_end_id
        for user in ("cafe", "lena")
    )
    entries = (
        camt.payout_debit(day, "20", cafe),
        camt.payout_debit(day, "7", lena),
        camt.payout_return(day, "7", lena),
    )
    content = camt.file_of(*entries, opening="100060").replace(b'"EUR"', b'"INR"')
    (path := clients.cluster.outside / "payouts.xml").write_bytes(content)
    return clients.cluster.run("account", "deposit-statement", str(path), "--yes", "--by=eve", expect=None)


def put_back(user: str) -> Action:
    def action(clients: Clients, _: str) -> str:
        asked = payout_pb2.ResolvePayoutsRequest(
            resolution="PAYOUT_RESOLUTION_PUT_BACK", actor="eve", reason="why"
        )
        asked.payout_ids.append(next(list_payouts(clients.operator, payout_pb2.ListPayoutsRequest(user=user))).id)
        return payout_pb2.PayoutState.Name(clients.operator.call(asked, PAYOUT_TIMEOUT_S).payouts[0].state)

    return action


def close_window(number: int) -> Action:
    return lambda clients, _: clients.operator.call(CloseWindowRequest(number=number, actor="eve"))


def settle_window(number: int) -> Action:
    return lambda clients, _: clients.operator.call(
        SettleWindowRequest(number=number, reference=f"RTGS {number}", actor="priya"), deadlines.slow_call_s
    )


def back_up(clients: Clients, name: str) -> str:
    clients.cluster.run("backup", path := str(clients.cluster.outside / name))
    folder = ClusterFolder(clients.cluster.folder)  # Each test chooses its backup, or does without any.
    folder.backup_directories.unlink(), folder.backup_place.unlink()
    return path


HISTORY = [
    # Users and their credentials.
    once("add-frank", add_user("frank", "HDFC", 5000), Kind.OPEN),
    once("add-grace", add_user("grace", "ICICI", 0), Kind.OPEN),
    once("add-heidi", add_user("heidi", "ICICI", 100), Kind.OPEN),
    once("disable-grace", change_user("grace", is_disabled=True)),
    once("limit-bob", change_user("bob", limits={"per_day_minor": 10_000})),
    once("rename-shop", change_user("shop", merchant={"name": "Tea Shop", "origins": ["https://shop.example"]})),
    once("password-of-charlie", change_password("charlie")),
    once("enrol-ivan", enrol("ivan"), Kind.OPEN),
    once("enrol-judy", enrol("judy"), Kind.OPEN),
    once("live-key", create_key("read", "pay", daily_limit_minor=1000, expires_in=timedelta(days=9))),
    once("revoked-key", create_key("read")),
    once("pairing-code", create_pairing_code),
    once("till", pair_till),
    once("late-key", create_key("read")),
    Step("revoke-key", revoke_key("revoked-key")),
    once("live-session", open_session),
    once("ended-session", open_session),
    once("end-session", end_session("ended-session")),
    once("endpoint", add_endpoint),
    once("deleted-endpoint", add_endpoint),
    once("delete-endpoint", delete_endpoint("deleted-endpoint")),
    # Window 1 contains payments, authorizations and changes of accounts.
    Step(
        "rent",
        pay("alice@ICICI", "bob@HDFC", "300", end_to_end_id="E-1", creditor_reference="RF18", **_TEXTS),
        Kind.PAYMENT,
    ),
    Step("within-bank", pay("bob@HDFC", "alice@HDFC", "60"), Kind.PAYMENT),
    Step("from-own-ledger", pay("alice@SBI", "bob@ICICI", "41"), Kind.PAYMENT),
    Step("to-own-ledger", pay("alice@HDFC", "charlie@SBI", "17"), Kind.PAYMENT),
    Step("group", pay_group("alice@HDFC", "charlie@SBI", "bob@HDFC"), Kind.PAYMENT),
    Step("mistake", pay("alice@HDFC", "charlie@SBI", "3"), Kind.PAYMENT),
    Step("reversal", reverse(by_alice("mistake")), Kind.REFUND),
    once("refused-recall", recall(by_alice("to-own-ledger"), "refuse", "--reason=delivered")),
    once("open-recall", recall(by_alice("to-own-ledger"))),
    Step("by-key", pay_with_key("live-key", "8"), Kind.PAYMENT),
    Step("refund", order("bob", "refund", by_alice("rent"), "100", "INR", **_TEXTS), Kind.REFUND),
    once("order", shell("alice", "authorize bob@HDFC 50 from ICICI id order"), Kind.AUTHORIZATION),
    once(
        "taken",
        shell("bob", f"capture {by_alice('order')} 30 id taken", "refund taken 10 id returned"),
        Kind.CAPTURE,
    ),
    Step("captured", authorize("alice@SBI", "25", **_TEXTS), Kind.AUTHORIZATION),
    # A recovery from this backup must capture an authorization that the backup contains.
    once("early-backup", back_up),
    Step("capture", order("bob", "capture", by_alice("captured"), "15", "INR"), Kind.CAPTURE),
    Step("voided", authorize("alice@ICICI", "5"), Kind.AUTHORIZATION),
    Step("void", order("bob", "void", by_alice("voided")), Kind.VOID),
    Step("expired", authorize("alice@ICICI", "4", duration=_SECOND), Kind.EXPIRY),
    Step("reserved", authorize("alice@ICICI", "7"), Kind.AUTHORIZATION),
    Step("reserved-in-own-ledger", authorize("alice@SBI", "9"), Kind.AUTHORIZATION),
    Step("deposit", change_account(Kind.DEPOSIT, "frank@HDFC", 10_000), Kind.DEPOSIT),
    Step("withdrawal", change_account(Kind.WITHDRAWAL, "frank@HDFC", 2500), Kind.WITHDRAWAL),
    once("statement", import_statement),
    Step("freeze", change_account(Kind.FREEZE, "frank@HDFC"), Kind.FREEZE),
    Step("while-frozen", pay("alice@ICICI", "frank@HDFC", "1"), Reason.PAYEE_CANNOT_RECEIVE),
    Step("declined-group", pay_group("alice@HDFC", "bob@HDFC", "frank@HDFC"), Reason.OTHER_LEG_DECLINED),
    Step("unfreeze", change_account(Kind.UNFREEZE, "frank@HDFC"), Kind.UNFREEZE),
    once("freeze-for-good", command("account", "freeze", "bob@ICICI", *BY_EVE), Kind.FREEZE),
    Step("close", change_account(Kind.CLOSE, "grace@ICICI"), Kind.CLOSE),
    Step("overdraft", pay("alice@HDFC", "charlie@ICICI", "9000"), Reason.INSUFFICIENT_FUNDS),
    Step("overdraft-in-own-ledger", pay("alice@SBI", "bob@HDFC", "9000"), Reason.INSUFFICIENT_FUNDS),
    Step("deposit-in-own-ledger", change_account(Kind.DEPOSIT, "alice@SBI", 1), Reason.MANAGED_BY_BANK),
    Step("over-user-limit", pay("bob@HDFC", "alice@ICICI", "101"), Reason.USER_LIMIT_EXCEEDED),
    Step("over-key-limit", pay_with_key("live-key", "3"), Reason.API_KEY_LIMIT_EXCEEDED),
    Step("over-refundable", order("bob", "refund", "taken", "21", "INR"), Reason.EXCEEDS_REFUNDABLE),
    # The second payment exceeds ICICI's cap only until this window is settled.
    Step("file", pay_file("december", "12", "1850"), Reason.BANK_LIMIT_EXCEEDED),
    Step("close-1", close_window(1)),
    Step("settle-1", settle_window(1), Kind.SETTLEMENT),
    # Window 2 contains payment requests and mandates.
    Step("paid-request", request("20", end_to_end_id="E-2"), Kind.REQUEST),
    Step("approval", approve("paid-request"), Kind.PAYMENT),
    Step("second-approval", approve("paid-request"), Reason.REQUEST_ALREADY_PAID),
    Step("manual-request", request("21", capture="manual"), Kind.REQUEST),
    Step("manual-approval", approve("manual-request"), Kind.AUTHORIZATION),
    Step("cancelled-request", request("22"), Kind.REQUEST),
    Step("cancel", cancel("cancelled-request"), Kind.CANCELLATION),
    Step("expired-request", request("23", expires_in=_SECOND), Kind.REQUEST_EXPIRY),
    Step("open-request", request("24", payer="alice"), Kind.REQUEST),
    Step("late-request", request("25"), Kind.REQUEST),
    Step("active-mandate-request", request("5", mandate=replace(_TERMS, period="anchored_month")), Kind.REQUEST),
    Step("active-mandate", approve("active-mandate-request"), Kind.PAYMENT),
    Step("charge", charge("active-mandate", "60", **_TEXTS), Kind.CHARGE),
    Step("over-mandate", charge("active-mandate", "61"), Reason.MANDATE_CHARGE_LIMIT_EXCEEDED),
    Step("refund-of-charge", order("shop", "refund", "charge", "6", "INR"), Kind.REFUND),
    once("webhook", lambda clients, _: clients.shop_http.attempts(clients.results["endpoint"], 1)),
    Step("revoked-mandate-request", request(None, mandate=replace(_TERMS, period="anchored_year")), Kind.REQUEST),
    Step("revoked-mandate", approve("revoked-mandate-request", "alice@SBI"), Kind.MANDATE),
    Step("charge-in-own-ledger", charge("revoked-mandate", "11"), Kind.CHARGE),
    Step("revoke", revoke_mandate("revoked-mandate"), Kind.TERMINATION),
    Step("late-mandate-request", request(None, mandate=_TERMS), Kind.REQUEST),
    Step("late-mandate", approve("late-mandate-request"), Kind.MANDATE),
    once("add-kim", add_user("kim", "HDFC", 0), Kind.OPEN),
    Step("stolen-mandate-request", request(None, mandate=_TERMS), Kind.REQUEST),
    once("stolen-mandate", grant_as_new_user("stolen-mandate-request", "kim@HDFC"), Kind.MANDATE),
    once("secure-kim", command("user", "secure", "kim", *BY_EVE), Kind.TERMINATION),
    once("close-2", command("settlement", "close", "2")),
    once("settle-2", command("settlement", "settle", "2", "--reference=RTGS 2", "--by=priya"), Kind.SETTLEMENT),
    # Window 3 is only closed, and window 4 stays open. ICICI owes 100 for both together.
    Step("unsettled", pay("alice@ICICI", "bob@HDFC", "70"), Kind.PAYMENT),
    once("add-cafe", add_user("cafe", "HDFC", 2000), Kind.OPEN),
    once("cafe-is-stall", change_user("cafe", merchant={"name": "Café"})),
    once("iban-of-cafe", command("user", "iban", "cafe", "--set=NL91ABNA0417164300", "--account-holder=Café")),
    Step("close-3", close_window(3)),
    once("sign-3", command("books", "3", "--bank=ICICI", "--sign", "--yes", "--by=priya")),
    # The café's payout is sent, lena's is returned, mia's is put back, and mia asks again.
    once("evidence", lambda clients, _: vouch_for_accounts(clients.cluster.folder)),
    once("stall-run", pay_out("--stalls=3", "--exclude=shop@HDFC"), Kind.WITHDRAWAL),
    once("add-lena", add_user("lena", "HDFC", 700), Kind.OPEN),
    once("add-mia", add_user("mia", "HDFC", 300), Kind.OPEN),
    once("lena-asks", ask_for_payout("lena", "DE02120300000000202051")),
    once("mia-asks", ask_for_payout("mia", "AT611904300234573201")),
    once("member-run", pay_out("--members"), Kind.WITHDRAWAL),
    once("payout-statement", import_payouts),
    once("put-back", put_back("mia"), Kind.DEPOSIT),
    once("mia-asks-again", ask_for_payout("mia", "DE02500105170137075030")),
    once("cursor", lambda clients, _: list(clients.bob.events())[-1].cursor),
    Step("newest", pay("alice@ICICI", "bob@HDFC", "30"), Kind.PAYMENT),
    # The steps after the backup only withdraw access, which a restore must not give back.
    once("backup", back_up),
    once("disable-heidi", change_user("heidi", is_disabled=True)),
    once("password-of-dave", change_password("dave")),
    once("remove-judy", lambda clients, _: clients.hdfc.remove("judy", "has left the bank")),
    once("revoke-late-key", revoke_key("late-key")),
    once("cancel-late", cancel("late-request"), Kind.CANCELLATION),
    once("revoke-late", revoke_mandate("late-mandate"), Kind.REVOCATION),
]


def write_history(clients: Clients) -> None:
    """Run every step, and wait for the decision that it expects."""
    for step in HISTORY:
        _run(clients, step)


def _run(clients: Clients, step: Step) -> None:
    expected = step.expected
    before = count_decisions(clients, expected) if expected else 0
    clients.results[step.name] = result = step.action(clients, step.name)
    if expected:
        what = f"{expected!r} in the step {step.name}, which returned {result}"
        wait_until(lambda: count_decisions(clients, expected) > before, what)
        # This waits until the banks have the decision, so their journals are in the same order in every run.
        clients.alice.balances()


def count_decisions(clients: Clients, wanted: Kind | Reason) -> int:
    """Count the committed transactions of a kind, or the declines for a reason."""

    def search(**conditions: Any) -> Iterator[FoundPayment]:
        return search_payments(clients.operator, SearchPaymentsRequest(**conditions))

    if isinstance(wanted, Reason):
        return sum(found.payment.reason == wanted for found in search(outcome=payment_pb2.OUTCOME_DECLINED))
    return len(list(search(kind=wanted, outcome=payment_pb2.OUTCOME_COMMITTED)))


# -- probes -------------------------------------------------------------------------


def _receive_webhook(clients: Clients, _: str) -> str:
    refund_id = payment_id_from_key("refund-rest-of-charge")
    await_payments(clients.results["endpoint"], clients.cluster.receiver.file, [refund_id])
    return "signed with the same secret"


def _settle_everything(clients: Clients, _: str) -> str:
    operator = clients.operator
    operator.call(CloseWindowRequest(number=operator.call(GetWindowRequest()).window.number, actor="eve"))
    for number in range(3, operator.call(GetWindowRequest()).window.number):
        assert not operator.call(
            SettleWindowRequest(number=number, reference="RTGS", actor="priya"), deadlines.slow_call_s
        ).remaining
    positions = json.loads(clients.cluster.run("settlement", "-o", "json").stdout)
    return f"{sum(abs(minor) for row in positions for minor in row['owed_by_minor'].values())} owed"


PROBES: dict[str, tuple[Action, str]] = {
    "exceed-cap": (pay("alice@ICICI", "bob@HDFC", "1901"), "bank_limit_exceeded"),
    "exceed-user-limit": (pay("bob@HDFC", "alice@ICICI", "41"), "user_limit_exceeded"),
    "reach-user-limit": (pay("bob@HDFC", "alice@ICICI", "40"), "committed"),
    "reach-key-limit": (pay_with_key("live-key", "2"), "committed"),
    "exceed-key-limit": (pay_with_key("live-key", "1"), "api_key_limit_exceeded"),
    "exceed-refundable": (order("bob", "refund", by_alice("rent"), "201", "INR"), "exceeds_refundable"),
    "reverse-again": (
        lambda clients, name: Reason(reverse(by_alice("mistake"))(clients, name).payment.reason).name.lower(),
        "exceeds_refundable",
    ),
    "refund-rest": (order("bob", "refund", by_alice("rent"), "200", "INR"), "committed"),
    "capture-reserved": (order("bob", "capture", by_alice("reserved")), "committed"),
    "capture-in-own-ledger": (order("bob", "capture", by_alice("reserved-in-own-ledger")), "committed"),
    "capture-approval": (order("shop", "capture", by_alice("manual-approval")), "committed"),
    "capture-again": (order("bob", "capture", by_alice("captured")), "already_captured"),
    "capture-voided": (order("bob", "capture", by_alice("voided")), "already_voided"),
    "capture-expired": (order("bob", "capture", by_alice("expired")), "authorization_expired"),
    "pay-frozen": (pay("alice@HDFC", "bob@ICICI", "1"), "payee_cannot_receive"),
    "pay-closed": (pay("alice@HDFC", "grace@ICICI", "1"), "payee_cannot_receive"),
    "pay-unfrozen": (pay("alice@SBI", "frank@HDFC", "1"), "committed"),
    "rent": (pay("alice@ICICI", "bob@HDFC", "301"), "IdempotencyConflict"),
    "change-file": (pay_file("december", "12", "1850", "1"), "IdempotencyConflict"),
    "rename-file": (pay_file("january", "12", "1850"), "DuplicateFile"),
    "approve-open": (approve("open-request"), "committed"),
    "approve-paid": (approve("paid-request"), "request_already_paid"),
    "approve-expired": (approve("expired-request"), "request_expired"),
    "approve-cancelled": (approve("cancelled-request"), "request_cancelled"),
    "approve-late": (approve("late-request"), "request_cancelled"),
    "exceed-allowance": (charge("active-mandate", "41"), "mandate_period_limit_exceeded"),
    "reach-allowance": (charge("active-mandate", "40"), "committed"),
    "charge-revoked": (charge("revoked-mandate", "1"), "mandate_revoked"),
    "charge-late": (charge("late-mandate", "1"), "mandate_revoked"),
    "charge-stolen": (charge("stolen-mandate", "1"), "mandate_revoked"),
    "refund-rest-of-charge": (order("shop", "refund", "charge"), "committed"),
    "put-back-sent": (put_back("cafe"), "FailedPrecondition"),
    "put-back-returned": (put_back("lena"), "PAYOUT_STATE_PUT_BACK"),
    "receive-webhook": (_receive_webhook, "signed with the same secret"),
    "settle-everything": (_settle_everything, "0 owed"),
}
"""New orders with their expected outcomes. They reveal state that no query shows, such as a limit's use."""


def run_probes(clients: Clients) -> dict[str, str]:
    """Return the outcome, the reason of the decline or the class of the error of each probe."""
    outcomes = {}
    for name, (action, _) in PROBES.items():
        try:
            result = action(clients, name)
        except ClientError as error:
            result = type(error).__name__
        outcomes[name] = getattr(result, "reason", "") or getattr(result, "outcome", result)
    return outcomes
