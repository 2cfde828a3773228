"""Which names and origins a merchant may have."""

import re

import pytest

from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, import_user, stamp
from nodes.core.users.merchants import parse_merchant
from nodes.core.users.registry import Merchant
from nodes.core.users.registry_log import user_rows

SHOP = Merchant("Shop", ("https://shop.example", "https://old.example"))


@pytest.mark.parametrize(
    "origin",
    [
        "https://shop.example",
        "https://shop.example:80",
        "https://xn--bcher-kva.example:8443",
        "https://192.0.2.1",
        "https://[2001:db8::1]",
        "http://localhost:8000",
        "http://shop.localhost",
        "http://127.0.0.2",
        "http://[::1]:8000",
    ],
)
def test_an_origin_as_a_browser_serializes_it_is_accepted(origin):
    assert parse_merchant("Shop", [origin]).origins == (origin,)


@pytest.mark.parametrize(
    ("origin", "advice"),
    [
        *[
            (each, "an origin: https://shop.example")
            for each in (
                "HTTPS://Shop.example",
                *(f"https://shop.example{end}" for end in ("/", ":443", "?a", "#")),
            )
        ],
        ("http://localhost:080", "an origin: http://localhost"),
        ("https://[2001:db8:0::1]", "an origin: https://[2001:db8::1]"),
        *[(f"http://{host}", "https://") for host in ("shop.example", "localhost.example", "127.0.0.1.example")],
        *[(f"https://shop.example:{port}", "port from 1") for port in (0, 65536)],
        *[(f"https://{host}", "host like") for host in ("127.1", "0x7f000001", "a..b", "a.", "[::ffff:7f00:1]")],
        *[
            (f"https://{host}", "must be written like")
            for host in ("", "*.example", "a:secret@b", "bücher.example", "\u212a.example", "a\n", "a\\b", "a:")
        ],
        *[(each, "must be written like") for each in ("shop.example", "null", "javascript://a")],
    ],
)
def test_any_other_origin_is_refused_with_advice(origin, advice):
    with pytest.raises(ValueError, match=f"^origin 2 .*{re.escape(advice)}") as caught:
        parse_merchant("Shop", ["https://a.example", origin])
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("origins", [["https://a"] * 2, [f"https://a{number}" for number in range(17)]])
def test_origins_are_few_and_distinct(origins):
    with pytest.raises(ValueError, match="up to 16 origins, each listed once"):
        parse_merchant("Shop", origins)


@pytest.mark.parametrize("name", ["Müller & Söhne", "किताब घर", "متجر", "a" * 64])
def test_a_name_may_be_in_any_script(name):
    assert parse_merchant(name, []) == Merchant(name)


@pytest.mark.parametrize(
    "name",
    [
        "",
        "...",
        "a" * 65,
        " a",
        "a  b",
        *(f"a{each}b" for each in "\n\t\xa0\xad\u200b\u202e\u2028\u3164\ufe0f\ud800"),
    ],
    ids=ascii,
)
def test_a_name_that_is_long_blank_or_hides_something_is_refused(name):
    with pytest.raises(ValueError, match=r"^the merchant's name must"):
        parse_merchant(name, [])


@pytest.mark.parametrize(
    "name",
    ["दर्\u200dया", "ශ්\u200dරී ලංකා", "کتاب\u200cفروشی", "അവന്\u200d", "ಡಾಟ್\u200cಕಾಂ", "র\u200d্যাব", "සත\u200d්ව"],
    ids=["Marathi", "Sinhala", "Persian", "Malayalam", "Kannada", "Bengali", "Pali"],
)
def test_a_name_may_have_a_joiner_where_its_script_needs_one(name):
    assert parse_merchant(name, []).name == name


@pytest.mark.parametrize(
    "name",
    [
        *("Sh\u200dop", "Sh\u200cop", "\u200dShop", "Shop\u200c", "Shop\u094d\u200d", "\u094d\u200da"),
        *("कि\u200dताब", "दर्\u200d\u200dया", "दर्\u200d\u200cया", "کار\u200cها", "کتاب\u200c", "کت\u200dاب"),
    ],
    ids=ascii,
)
def test_a_joiner_that_would_only_disguise_a_name_is_refused(name):
    with pytest.raises(ValueError, match=r"changes the shape of the letters: remove .*joiner\) at position"):
        parse_merchant(name, [])


def imported(merchant, at_us):
    declared = DeclaredUser("shop", Role.CUSTOMER, "hash", merchant=merchant)
    return stamp(None, import_user(declared, "priya"), "priya", at_us)


def test_the_record_of_another_user_does_not_mention_merchants():
    assert "merchant" not in user_rows([imported(None, 1)], 1)[0].record
