"""A running closed loop as its users see it: their browsers, and the values that a step's placeholders stand for.

A value is worked out when a step first needs it, before the step is timed.
"""

import csv
import json
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import httpx

from interbank.money import format_money
from interbank.v1.bank_statement_pb2 import ListUnmatchedTransfersRequest
from nodes.core.models import THE_BANK
from nodes.core.short_references import short_reference
from nodes.web.base.cookies import till_cookie_name
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from orchestrator.lab.bench.campus import BANK, NEEDLE_NAME, NEEDLE_PAYER, display_names, till_key
from tests.benchmarks.growth.answers import Answers
from tests.benchmarks.growth.books import next_statement
from tests.benchmarks.growth.member_bank import write_bank_directory
from tests.benchmarks.growth.shop import MERCHANT, NEEDLE_ID, OPERATOR, PASSWORD, History, Shop, require

STAFF, MEMBER, STALL, CASHIER, TILL, OLD_TILL, GUEST = (
    "staff",
    "member",
    "stall",
    "cashier",
    "till",
    "till in a long shift",
    "guest",
)
PAYER, PAYEE = "m0002", "m0003"
"""The members between whom the steady payer's money moves. No step looks at their balances."""
_USERS = {STAFF: OPERATOR, MEMBER: "m0001", STALL: MERCHANT, CASHIER: "desk1"}
_DAY = timedelta(days=1)
_IBAN = "NL91ABNA0417164300"


def fund_payer(shop: Shop) -> None:
    """Let `PAYER` make 200,000 payments of a cent."""
    shop.run("user", "set", PAYER, "--per-day", "10000")
    shop.run("account", "deposit", f"{PAYER}@{BANK}", "2000", "--id", "payer", "--reason", "top-up")


def _euros(amount_minor: int) -> str:
    return format_money(amount_minor, "EUR")


def _total(amounts_minor: Counter[date], first: date, end: date = date.max) -> str:
    """Return the HTML with which a page shows the total from ``first`` until before ``end``."""
    return f"<strong>{_euros(sum(minor for day, minor in amounts_minor.items() if first <= day < end))}</strong>"


class Visit:
    """``visit[name]`` is the value of a placeholder. ``clients`` closes the browsers and the API's clients."""

    def __init__(self, history: History, shop: Shop, answers: Answers, clients: ExitStack) -> None:
        self.shop, self._answers, self._clients = shop, answers, clients
        self._members = history.campus.list_members()
        self._browsers: dict[str, httpx.Client] = {}
        self._apis: dict[str, httpx.Client] = {}
        self._day, today = max(answers.sales_minor) - _DAY, datetime.now(answers.zone).date()
        month, next_month = sorted(answers.changes_minor)[-2:]
        self._month, self._folder = month, shop.folder.root.parent
        self._values = {
            "member": _USERS[MEMBER],
            "other": "m0004",
            "stall": MERCHANT,
            "iban": _IBAN,
            "password": PASSWORD,
            "folder": self._folder,
            "window": len(answers.changes_minor) - 1,
            "open_window": len(answers.changes_minor),
            "day": self._day,
            "next_day": self._day + _DAY,
            "month": month,
            "month_end": next_month - _DAY,
            "next_month": next_month,
            "sale": answers.newest_id,
            "receipt": short_reference(answers.newest_id),
            "recent_name": display_names(history.campus)[answers.newest_payer],
            "oldest_sale": NEEDLE_ID,
            "oldest_day": min(answers.sales_minor),
            "oldest_receipt": short_reference(NEEDLE_ID),
            "rare_name": NEEDLE_NAME,
            "rare_member": NEEDLE_PAYER,
            "unknown_receipt": min(answers.unused_references),
            "member_balance": _euros(answers.balance_minor(_USERS[MEMBER])),
            "stall_balance": _euros(answers.balance_minor(MERCHANT)),
            "closing_balance": _euros(answers.balance_minor(MERCHANT, month)),
            "day_takings": _total(answers.takings_minor, self._day, self._day + _DAY),
            "month_takings": _total(answers.takings_minor, month, next_month),
            "shift_takings": _total(answers.till_minor, self._day),
            "all_takings": _total(answers.till_minor, date.min),
            "chart_sales": _total(answers.sales_minor, today - 29 * _DAY),
        }

    def __getitem__(self, name: str) -> Any:
        return self._values[name] if name in self._values else getattr(self, name)

    def browser(self, who: str) -> httpx.Client:
        """Return the browser of one of the kinds of user, who has logged in."""
        if who not in self._browsers:
            self._browsers[who] = browser = self._clients.enter_context(self.shop.browser(_USERS.get(who, "")))
            if who in (TILL, OLD_TILL):
                start_s = datetime.combine(self._day, datetime.min.time(), self._answers.zone).timestamp()
                cookie = f"{int(start_s) * 1_000_000 if who == TILL else 0}.{till_key(MERCHANT)}"
                browser.headers["Cookie"] = f"{till_cookie_name(self.shop.load_tls())}={cookie}"
        return self._browsers[who]

    def api(self, who: str) -> httpx.Client:
        """Like `browser`, for the HTTP API."""
        if who not in self._apis:
            self._apis[who] = self._clients.enter_context(self.shop.api(_USERS[who]))
        return self._apis[who]

    def require_month_report(self, report: bytes) -> None:
        """Fail unless the CSV file of the last closed window has every account's closing balance."""
        holders = self._answers.changes_minor[min(self._answers.changes_minor)].keys() - {THE_BANK}
        expected = {f"{user}@{BANK}": self._answers.balance_minor(user, self._month) for user in holders}
        rows = csv.DictReader(report.decode("utf-8-sig").splitlines())
        found = {row["account"]: int(Decimal(row["closing_balance"]) * 100) for row in rows}
        require(found == expected, "the month's report has wrong closing balances")

    # -- files ------------------------------------------------------------------------

    def _write(self, name: str, header: str, rows: Iterable[str]) -> Path:
        (path := self._folder / name).write_text("\n".join((header, *rows, "")))
        return path

    @cached_property
    def list_of_100_leavers(self) -> Path:
        return self._write("leavers.csv", "name", self._members[-100:])

    @cached_property
    def second_list_of_100_leavers(self) -> Path:
        return self._write("leavers-2.csv", "name", self._members[-200:-100])

    @cached_property
    def list_of_5000_members(self) -> Path:
        return self._write_members("a")

    @cached_property
    def second_list_of_5000_members(self) -> Path:
        return self._write_members("b")

    def _write_members(self, suffix: str) -> Path:
        """Write a list in random order, whose names lie among those of all members."""
        names = (name + suffix for name in Random(0).sample([*self._members, "m"], 5000))
        rows = (f"{name},{BANK},Erika Muster,{name}@campus.example" for name in names)
        return self._write(f"members-{suffix}.csv", "name,bank,display_name,email", rows)

    @cached_property
    def list_of_3000_accounts(self) -> Path:
        return self._write("many.csv", "account,amount", (f"{it}@{BANK},0.01" for it in self._members[10:3010]))

    @cached_property
    def list_of_375_rows_for_one_account(self) -> Path:
        return self._write("one.csv", "account,amount", (f"m0005@{BANK},{it / 100:.2f}" for it in range(1, 376)))

    @cached_property
    def statement_of_4400_entries(self) -> Path:
        (path := self._folder / "statement.xml").write_bytes(
            next_statement(self._answers.account, self._members[10:4410])
        )
        return path

    @cached_property
    def bank_directory(self) -> Path:
        return write_bank_directory(self.shop, BANK)

    # -- records that a step refers to. A plain property makes a new one for each step. --

    def _post(self, who: str, path: str, **body: object) -> Any:
        response = self.api(who).post(path, json=body, headers={"Idempotency-Key": self.new_key})
        require(response.is_success, f"{path}: {response.text}")
        return response.json()

    @property
    def new_key(self) -> str:
        return str(uuid4())

    @cached_property
    def order(self) -> dict[str, object]:
        account = f"{_USERS[MEMBER]}@{BANK}"
        self.shop.run("account", "deposit", account, "10", "--id", "spending", "--reason", "top-up")
        return {
            "payer_account": account,
            "payee_account": f"{MERCHANT}@{BANK}",
            "amount_minor": "2",
            "currency": "EUR",
        }

    @cached_property
    def bill(self) -> dict[str, object]:
        return {key: value for key, value in self.order.items() if key != "payer_account"}

    @property
    def new_payment(self) -> str:
        return str(self._post(MEMBER, "/payments", **self.order)["transaction_id"])

    @property
    def new_authorization(self) -> str:
        return str(self._post(MEMBER, "/authorizations", **self.order)["transaction_id"])

    @property
    def new_request(self) -> str:
        return str(self._post(STALL, "/payment_requests", **self.bill)["id"])

    @property
    def new_url(self) -> str:
        return str(self._post(STALL, "/payment_requests", **self.bill)["url"])

    @property
    def new_link(self) -> str:
        return self.new_url.rpartition("/")[2]

    @cached_property
    def real_balance(self) -> str:
        """Yesterday's closing balance of the real account, as a treasurer would type it."""
        with connect_gateway(load_config(self.shop.folder.config)) as gateway:
            [account] = gateway.call(ListUnmatchedTransfersRequest(page_size=1)).accounts
        return f"{Decimal(account.balance_minor) / 100:.2f}"

    @cached_property
    def run(self) -> str:
        """The payout run that an earlier step has made."""
        return str(json.loads(self.shop.run("payout", "ls", "-o", "json").stdout)["runs"][0]["id"])
