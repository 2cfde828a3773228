"""The commands, pages and HTTP routes that people use in a closed loop, in the order in which they are timed.

`Visit` fills in the placeholders. The reads come first, because the changes would make their answers unknown.
"""

import shlex
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from orchestrator.output.errors import DECLINED, NEEDS_ATTENTION
from tests.benchmarks.growth.pages import load_s, submit
from tests.benchmarks.growth.shop import PASSWORD, TIMEOUT_S, require
from tests.benchmarks.growth.visit import CASHIER, GUEST, MEMBER, OLD_TILL, STAFF, STALL, TILL, Visit

_NO_RESULTS = 'class="empty'


class Step(NamedTuple):
    """``prepare`` returns what is timed. The targets are relative to release 3.2."""

    title: str
    prepare: Callable[[Visit], Callable[[], object]]
    check: Callable[[Visit], None] | None = None
    duration_target: float | None = None
    wait_target: float | None = None
    is_one_commit: bool = False


def _command(line: str, exit_code: int = 0, **options: Any) -> Step:
    def prepare(visit: Visit) -> Callable[[], None]:
        arguments = [word.format_map(visit) for word in shlex.split(line)]

        def run() -> None:
            done = visit.shop.run(*arguments, check=False, timeout_s=TIMEOUT_S)
            problem = f"the exit code is {done.returncode}: {(done.stdout + done.stderr)[-500:]}"
            require(done.returncode in (0, exit_code), problem)

        return run

    return Step(f"`cluster {line}`", prepare, **options)


def _as_bank(line: str) -> Step:
    step = _command(f"{line} --folder {{bank_directory}} --bank UNION", NEEDS_ATTENTION)
    return step._replace(title=f"`cluster {line}`")


def _page(who: str, path: str, expected: str = "", **options: Any) -> Step:
    def prepare(visit: Visit) -> Callable[[], object]:
        return partial(load_s, visit.browser(who), path.format_map(visit), expected.format_map(visit))

    return Step(f"{who.capitalize()}: `{path}`", prepare, **options)


def _form(who: str, path: str, expected: str, presses: int = 1, **typed: str) -> Step:
    """Open a page, and press its form's button. The value of ``file`` is the name of a placeholder."""

    def prepare(visit: Visit) -> Callable[[], None]:
        values = {name: visit[text] if name == "file" else text for name, text in typed.items()}
        values |= {"reason": "checked", "operator_password": PASSWORD}
        browser, target = visit.browser(who), path.format_map(visit)

        def send() -> None:
            answer = submit(browser, target, values, presses)
            require(expected in answer, f"the answer does not show {expected!r}: {answer[:500]}")

        return send

    what = typed.get("file", "").removeprefix("second_").replace("_", " ")
    return Step(f"{who.capitalize()}'s form: `{path}`{what and f', with a {what}'}", prepare)


def _route(who: str, line: str, body: Callable[[Visit], object] | None = None) -> Step:
    def prepare(visit: Visit) -> Callable[[], None]:
        (method, path), api = line.format_map(visit).split(maxsplit=1), visit.api(who)
        headers = {"Idempotency-Key": visit.new_key} if method == "POST" else {}
        request = api.build_request(method, path.removeprefix("/v1"), json=body and body(visit), headers=headers)

        def send() -> None:
            response = api.send(request)
            require(response.is_success, f"the status is {response.status_code}: {response.content[:300]!r}")

        return send

    return Step(f"{who.capitalize()}: `{line}`", prepare)


def _check_export(visit: Visit) -> None:
    visit.require_month_report((visit["folder"] / "month.csv").read_bytes())


_MONTH = "first={month}&last={month_end}"
_API_MONTH = "first_date={month}&last_date={month_end}"
_SALES = "/account/takings/search"

STEPS = (
    # The first load of the chart after a start counts every sale of 30 days.
    _page(STAFF, "/overview/figures/live", "Sales {chart_sales}", duration_target=0.15),
    _page(STAFF, "/settlement/{window}", "{closing_balance}", duration_target=0.1),
    _command("settlement export {window} {folder}/month.csv", check=_check_export, duration_target=0.25),
    # -- the staff's pages
    *(
        _page(STAFF, path)
        for path in (
            "/overview",
            "/accounts",
            "/accounts?status=frozen",
            "/accounts/export",
            "/accounts/{stall}@UNION",
            "/drawers",
            "/drawers/rescued",
            "/drawers/desk1@UNION",
            "/users",
            "/users/_new",
            "/users/_new/merchant",
            "/users/_import/file",
            "/users/_leave/list",
            "/users/{member}",
            "/users/{stall}",
            "/users/{member}/lost-phone",
            "/users/{member}/leave",
            "/top-ups",
            "/settlement",
            "/settlement/export",
            "/settlement/{open_window}",
            "/settlement/{window}/export",
            "/payouts",
            "/payouts/evidence",
            "/payouts/new",
            "/payouts/new?window={window}",
            "/reconciliation",
            "/reconciliation?window={window}",
            "/reconciliation/export",
            "/reconciliation/other_debits",
            "/reconciliation/other_debits/export",
            "/payments",
            "/payments?q={stall}&amount=3.50",
            "/payments/export?first={day}&last={day}",
            "/payments/{sale}",
            "/reversals/{sale}",
            "/recalls",
            "/in-doubt",
            "/proposals",
            "/audit-log",
        )
    ),
    _page(STAFF, "/users?q={rare_name}", "{rare_member}@campus.example"),
    _page(STAFF, "/users?q=Nobody", _NO_RESULTS),
    _page(STAFF, "/payments?q={receipt}", "{sale}"),
    _page(STAFF, "/payments?q={oldest_receipt}&first={oldest_day}&last={oldest_day}", "{oldest_sale}"),
    _page(STAFF, "/payments?q={oldest_receipt}"),
    _page(STAFF, "/payments?q={unknown_receipt}", _NO_RESULTS),
    # -- the other users' pages
    _page(GUEST, "/login"),
    _page(MEMBER, "/account", "{member_balance}"),
    *(
        _page(MEMBER, path)
        for path in ("/send", "/scan", "/security", "/account/top-up", "/account/payout", "/account/mandates")
    ),
    _page(MEMBER, f"/account/statement?{_MONTH}"),
    _page(MEMBER, "/to/{stall}@UNION", "Stall 1"),
    _page(CASHIER, "/account/desk"),
    _page(CASHIER, "/account/desk/drawer"),
    _page(STALL, "/account", "{stall_balance}"),
    _page(STALL, "/account/takings?start={day}T00:00&end={next_day}T00:00", "Total {day_takings}"),
    _page(STALL, "/account/takings?start={month}T00:00&end={next_month}T00:00", "Total {month_takings}"),
    _page(STALL, f"{_SALES}?q={{recent_name}}", "{sale}"),
    _page(STALL, f"{_SALES}?q={{rare_name}}", "{oldest_sale}"),
    _page(STALL, f"{_SALES}?q=Nobody", _NO_RESULTS),
    _page(STALL, f"{_SALES}?q={{receipt}}", "{sale}"),
    _page(STALL, f"{_SALES}?q={{oldest_receipt}}&day={{oldest_day}}", "{oldest_sale}"),
    _page(STALL, f"{_SALES}?q={{oldest_receipt}}", "{oldest_sale}"),
    _page(STALL, f"{_SALES}?q={{unknown_receipt}}", _NO_RESULTS),
    *(
        _page(STALL, path)
        for path in (
            f"/account/statement?{_MONTH}",
            f"/account/statement?{_MONTH}&output=csv",
            "/account/takings/today",
            "/account/receive",
            "/account/receive/payments",
            "/account/receive/poster",
            "/account/requests",
            "/account/requests?status=cancelled",
            "/account/tills",
            "/account/api-keys",
            "/account/webhooks",
            "/account/webhooks/attempts",
        )
    ),
    _page(TILL, "/till", 'name="amount"'),
    _page(TILL, "/till/payments", "{shift_takings}"),
    _page(OLD_TILL, "/till/payments", "{all_takings}"),
    # -- commands that read
    _command("status", NEEDS_ATTENTION),
    _command("doctor", NEEDS_ATTENTION),
    _command("payout check", DECLINED),
    *map(
        _command,
        (
            "ps",
            "logs",
            "events",
            "metrics",
            "certs ls",
            "user ls",
            "user ls {rare_member}",
            "user keys {stall}",
            "user mandates {member}",
            "account ls",
            "account ls --of {member}",
            "account ls --status frozen",
            "account rescued",
            "payment ls",
            "payment ls --of {stall} -n 1000",
            "payment ls --reference {unknown_receipt}",
            "payment show {oldest_sale}",
            "payment explain {oldest_sale}",
            "indoubt ls",
            "settlement ls",
            "settlement positions",
            "settlement show {window}",
            "recall ls",
            "payout ls",
            "books",
            "books {window}",
            "apply --dry-run",
        ),
    ),
    *map(_as_bank, ("bank status", "bank report {window}", "bank payments", "bank recall ls", "customer ls")),
    # -- the HTTP API
    *(
        _route(STALL, f"GET /v1/{path}")
        for path in (
            "sessions",
            "payments",
            "payments?counterparty={rare_member}",
            "payments/{oldest_sale}",
            "payment_requests",
            "mandates",
            "balances",
            "payees/{member}@UNION",
            f"statements?{_API_MONTH}",
            f"statements.csv?{_API_MONTH}",
            f"statements.camt053?{_API_MONTH}",
            "events",
            "api_keys",
            "webhook_endpoints",
            "webhook_attempts",
            "payment_requests/{new_request}",
        )
    ),
    _route(MEMBER, "POST /v1/sessions", lambda it: {"user": it["member"], "password": it["password"]}),
    _route(MEMBER, "POST /v1/payments", lambda it: it.order),
    _route(STALL, "POST /v1/refunds", lambda it: {"original_id": it.new_payment}),
    _route(MEMBER, "POST /v1/authorizations", lambda it: it.order),
    _route(STALL, "POST /v1/authorizations/{new_authorization}/capture", lambda _: {}),
    _route(STALL, "POST /v1/authorizations/{new_authorization}/void", lambda _: {}),
    _route(STALL, "POST /v1/payment_requests", lambda it: it.bill),
    _route(STALL, "POST /v1/payment_requests/{new_request}/cancel"),
    _route(MEMBER, "POST /v1/checkout/lookup", lambda it: {"url": it.new_url}),
    _route(
        MEMBER,
        "POST /v1/checkout/approve",
        lambda it: {"url": it.new_url, "payer_account": it.order["payer_account"]},
    ),
    _page(MEMBER, "/pay/{new_link}"),
    # -- forms. A statement is only previewed here, because the command below imports it.
    _form(MEMBER, "/to/{stall}@UNION", "short-reference", amount="0.03"),
    _form(STAFF, "/top-ups", 'name="previewed"', file="statement_of_4400_entries"),
    _form(STAFF, "/top-ups", "€30.00 in 3,000", 2, name="gifts", file="list_of_3000_accounts"),
    _form(STAFF, "/users/_import/file", "has been imported", 2, file="second_list_of_5000_members"),
    _form(STAFF, "/users/_leave/list", "100 members have left", 2, file="second_list_of_100_leavers"),
    # -- commands that change something
    _command("user set {other} --display-name 'Erika Neumann'", wait_target=0.5),
    _command("user leave --list {list_of_100_leavers} --reason graduated --yes", duration_target=0.15),
    _command("account deposit-statement {statement_of_4400_entries} --yes", is_one_commit=True),
    *map(
        _command,
        (
            "user add newcomer --account UNION=0 --display-name 'Max Muster' --invite",
            "user import {list_of_5000_members} --links {folder}/links.csv",
            "user invite newcomer",
            "user disable newcomer",
            "user enable newcomer",
            "user secure newcomer --reason stolen",
            "account deposit {other}@UNION 20 --id {new_key} --reason top-up",
            "account withdraw {other}@UNION 5 --id {new_key} --reason mistake",
            "account freeze {other}@UNION --reason suspected",
            "account unfreeze {other}@UNION --reason cleared",
            "account close newcomer@UNION --reason left",
            "account deposit-file {list_of_3000_accounts} --id many --reason gift --yes",
            "account deposit-file {list_of_375_rows_for_one_account} --id one --reason gift --yes",
            "account withdraw-file {list_of_3000_accounts} --id fee --reason fee --yes",
            "payment refund {new_payment} --reason mistake",
            "payment void {new_authorization} --reason mistake",
            "books {window} --sign --allow-unresolved --yes",
            "settlement close {open_window}",
            "user iban {stall} --set {iban} --account-holder Stall",
            "payout confirm-account --balance={real_balance}",
            "payout run --stalls {open_window} --out {folder}/payouts --yes",
            "payout show",
            "payout download {run} --out {folder}/again",
        ),
    ),
    _page(STAFF, "/payouts/{run}"),
    _page(STAFF, "/payouts/{run}/export"),
)
