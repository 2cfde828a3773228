"""A login leads only to the console's own pages."""

import re

import pytest
from fastapi.routing import iter_route_contexts

from nodes.web.base.targets import PAGES, allowed_target
from nodes.web.customers.app import create_app
from nodes.web.staff.app import ALL_SCREENS

LINK = "/pay/" + "A" * 43
NOT_PAGES = re.compile(
    r"/activate|/new-link|/activity|/send/.+|/(login|manifest|static|till|pay)\b.*"
    r"|.*/(live|actions|attempts|today|progress|drawer|export|_new|about)"
)


def test_the_allow_list_has_exactly_the_pages_of_the_console():
    routes = iter_route_contexts(create_app(None, None, ALL_SCREENS).routes)
    paths = {route.path for route in routes if not NOT_PAGES.fullmatch(route.path) and "GET" in route.methods}
    assert {re.sub(r"{.*?}", "{}", path) for path in paths} == set(PAGES)


@pytest.mark.parametrize(
    "target",
    [
        "/",
        LINK,
        "/account?after=",
        "/accounts/bob@HDFC",
        "/accounts/bob%40HDFC",
        "/users/_new",
        "/payments/1-a?of=%40operator",
    ],
)
def test_a_page_is_allowed(target):
    assert allowed_target(target) == target


@pytest.mark.parametrize(
    "target",
    [
        "",
        "//example.org",
        "https://example.org/account",
        "/login/SBI",
        "/in-doubt/%25252e%25252e/login%25252FSBI/",
        "/in-doubt/%2e%2e/login%2fSBI",
        "/in-doubt/../login",
        "/users/..",
        "/users/a\\..\\..\\login\\SBI",
        "/users/a;b",
        "/account/",
        "/account\n",
        "/account#x",
        f"{LINK}/../../login/SBI",
        "/users/" + "a" * 200,
    ],
)
def test_anything_else_leads_to_the_first_screen(target):
    assert allowed_target(target) == "/"


@pytest.mark.parametrize("target", [f"{LINK}?a=b", "/payments?q=';url=//example.org", "/payments?q=" + "a" * 200])
def test_an_unusual_query_is_dropped(target):
    assert allowed_target(target) == target.partition("?")[0]
