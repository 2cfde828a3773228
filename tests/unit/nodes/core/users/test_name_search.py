"""A name is found however a help desk spells it."""

import pytest

from nodes.core.users.name_search import NameSearch, is_same_name


@pytest.mark.parametrize(
    ("name", "found", "missed"),
    [
        ("Anna Müller", ["MÜLLER", "mueller, anna", "mull", "Mu\u0308ller", "ller nn", "Anna M."], ["Anna Meier"]),
        ("Anna Mueller", ["Müller", "Muller"], ["%", "_", ".", "'", " "]),
        ("Jean-Luc O\u2019Brien", ["o'brien", "obrien", "luc jean", "jeanluc", "Jean-Luc"], ["lucb"]),
        (
            "Pat O'Connor",
            [f"O{mark}Connor" for mark in "\u00b4`\u2019\u02bb\u2032\uff07\u200b\u00ad "],
            ["O'Neil"],
        ),
        ("Pat Connor", ["connor"], ["O'Connor", "O\u00b4Connor"]),
        ("Els van Kirk", ["vankirk", "van-kirk", "Kirk,Els", "«van\u00a0Kirk»"], ["vonkirk"]),
        ("Ka\u02bbiulani DeVries", ["ka'iulani", "kaiulani", "de vries"], []),
        ("Tom & Jerry\u00b4s", ["tom&jerrys"], []),
        ("مُحَمَّد", ["محمد"], []),
        ("किरण", ["किरण"], ["करण"]),
        ("Łukasz Søren Weiß", ["lukasz weiss", "soeren", "soren"], []),
        ("İpek Y\u0131lmaz Nguyễn", ["ipek YILMAZ", "nguyen"], []),
        ("김민준", ["민준 김"], ["기"]),
    ],
)
def test_any_part_of_a_name_matches_in_any_usual_spelling(name, found, missed):
    assert [text for text in found + missed if NameSearch(text).matches(name)] == found


SPELLINGS = [
    "فاطمة فاطمه",
    "أحمد احمد",
    "إيمان ٱيمان",
    "مصطفى مصطفي",
    "علی علي",
    "کریم كريم",
    "محـــمد محمد",
    "علاء علا",
    "١٢٣ 123",
    "Семён СЕМЕН",
    "Ґанна Ганна",
    "Νίκος ΝΙΚΟΣ",
    "Νίκος νικοσ",
    "Işık ISIK",
    "Strauß STRAUSS",
    "Đoković Djokovic",
    "Đặng Dang",
    "Əliyev Aliyev",
    "Jørgen Jörgen",
    "כהן כהנ",
    "サトウ さとう",
    "ｶﾞｸ がく",
    "ハットリ はつとり",
    "髙橋 高橋",
    "佐々木 佐佐木",
    "葛\U000e0100西 葛西",
    "ज़ोया जोया",
]


@pytest.mark.parametrize("spellings", SPELLINGS)
def test_letters_that_writers_use_interchangeably_are_equal(spellings):
    one, other = spellings.split()
    assert NameSearch(one).matches(other)
    assert NameSearch(other).matches(one)


@pytest.mark.parametrize("names", ["حسن حسين", "カトウ ガトウ", "Роман Раман"])
def test_other_letters_still_tell_names_apart(names):
    one, other = names.split()
    assert not NameSearch(one).matches(other)


def test_a_word_does_not_run_from_one_of_a_persons_names_into_the_next():
    assert not NameSearch("annbell").matches("ann", "Bell")


@pytest.mark.parametrize(
    ("name", "same", "other"),
    [
        ("Jürgen M.", ["Juergen M.", "jurgen m"], ["Jürgen", "Jürgen N.", ""]),
        ("Juergen M.", ["Jürgen M.", "Jurgen M."], []),
        ("Anna Ö.", ["Anna O.", "Anna Oe"], ["Hanna Ö."]),
        ("", [], ["", "."]),
    ],
)
def test_a_whole_name_equals_only_its_own_spellings(name, same, other):
    assert [text for text in same + other if is_same_name(name, text)] == same
