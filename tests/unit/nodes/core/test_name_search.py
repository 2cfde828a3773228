"""A name is found however a help desk spells it."""

import pytest

from nodes.core.name_search import NameSearch


@pytest.mark.parametrize(
    ("name", "found", "missed"),
    [
        ("Anna Müller", ["MÜLLER", "mueller, anna", "mull", "Mu\u0308ller", "ller nn", "Anna M."], ["Anna Meier"]),
        ("Anna Mueller", ["Müller", "Muller"], ["%", "_", ".", "'", " "]),
        ("Jean-Luc O\u2019Brien", ["o'brien", "obrien", "luc jean", "jeanluc", "Jean-Luc"], ["luco"]),
        ("Łukasz Søren Weiß", ["lukasz weiss", "soeren", "soren"], []),
        ("İpek Y\u0131lmaz Nguyễn", ["ipek YILMAZ", "nguyen"], []),
        ("김민준", ["민준 김"], ["기"]),
    ],
)
def test_any_part_of_a_name_matches_in_any_usual_spelling(name, found, missed):
    assert [text for text in found + missed if NameSearch(text).matches(name)] == found
