"""Names in SEPA's character set."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.core.funding.sepa import NOT_PROVIDED, sepa_name


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Anne-Marie O'Neill (Dr.)", "Anne-Marie O'Neill (Dr.)"),
        ("Jürgen Weiß & Söhne", "Juergen Weiss + Soehne"),
        ("Ju\u0308rgen O\u2019Neill", "Juergen O'Neill"),
        ("Łukasz Dvořák", "Lukasz Dvorak"),
        ("Иван Петров", "Ivan Petrov"),
        ("Νίκος", "Nikos"),
        ("王小明", "WangXiaoMing"),
        ("<b>Pizza</b> 🍕\n", "b Pizza /b"),
        ("🍕 -", NOT_PROVIDED),
        ("ä" * 70, "ae" * 35),
    ],
)
def test_a_name_is_transliterated(name, expected):
    assert sepa_name(name) == expected


@given(st.text(max_size=100))
def test_every_name_becomes_one_that_sepa_carries_and_then_stays_the_same(name):
    result = sepa_name(name)
    assert re.fullmatch(r"[A-Za-z0-9/?:().,'+ -]{1,70}", result)
    assert sepa_name(result) == result
