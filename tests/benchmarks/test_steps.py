"""The growth benchmark times every command, page and HTTP route, except those that are listed here."""

import json
import re

import click
from fastapi.routing import iter_route_contexts

from nodes.web.customers.app import create_app
from nodes.web.staff.app import ALL_SCREENS
from orchestrator.cli.main import cluster
from tests.benchmarks.growth.steps import STEPS
from tests.support.running_cluster import ROOT

TITLES = [re.search("`(.*)`", step.title)[1] for step in STEPS]

UNTIMED_COMMANDS = {
    "other sections time them": "up|audit|backup|recover|restore",
    "they set up or test a cluster": "init|down|restart|install|export .*|certs .*|keys .*|ship|alerts test"
    "|sandbox .*|chaos .*|bench|conform|demo|shop|user hash-password",
    "they need several banks, or a bank's own ledger": "retire|reconcile|bank confirm|bank recall .*|recall .*"
    "|settlement (confirm|mark|settle)|customer .*",
    "they need records that the history lacks": "indoubt .*|account mark-cash|user revoke-.*"
    "|payout (abandon|confirm-correction|dismiss|resolve|resolve-debits)",
    "they ask for a password": "shell|user passwd",
}
UNTIMED_PAGES = {
    "they repeat a part of another page": ".*/(live|status|progress|actions|activity|qr.svg)",
    "they read no records": "/|/chaos|/login/.*|/activate|/new-link|/till/pair|/manifest.webmanifest",
    "they need records that the history lacks": "/(top-ups|recalls|in-doubt|proposals|account/mandates|send)/.+",
}
UNTIMED_ROUTES = {
    "other sections or benchmarks time them": "GET /v1/events/stream|.* /v1/(webhook_endpoints|payment_files).*",
    "make bench-groups times a group": ".* /v1/payment_groups.*",
    "they concern one credential": ".* /v1/(sessions|api_keys).*",
    "they need records that the history lacks": ".* /v1/mandates/.*|POST /v1/payment_requests/{id}/(capture|void)",
}


def list_commands(command, path=""):
    if not isinstance(command, click.Group):
        return [path.strip()]
    context = click.Context(command)
    names = command.list_commands(context)
    return [it for name in names for it in list_commands(command.get_command(context, name), f"{path} {name}")]


def find_untimed(names, excuses, prefix=""):
    def is_timed(name):
        pattern = re.sub(r"\\{.*?\\}", "[^/]+", re.escape(prefix + name))
        return any(re.fullmatch(f"{pattern}([ ?].*)?", title) for title in TITLES)

    return [name for name in names if not is_timed(name) and not re.fullmatch("|".join(excuses.values()), name)]


def test_every_command_is_timed():
    assert find_untimed(list_commands(cluster), UNTIMED_COMMANDS, "cluster ") == []


def test_every_page_is_timed():
    routes = iter_route_contexts(create_app(None, None, ALL_SCREENS).routes)
    assert find_untimed([route.path for route in routes if "GET" in route.methods], UNTIMED_PAGES) == []


def test_every_http_route_is_timed():
    paths = json.loads((ROOT / "client/interbank/openapi.json").read_text())["paths"]
    routes = [f"{method.upper()} {path}" for path, methods in paths.items() for method in methods]
    assert find_untimed(routes, UNTIMED_ROUTES) == []


def test_no_two_steps_have_the_same_title():
    assert len({step.title for step in STEPS}) == len(STEPS)
