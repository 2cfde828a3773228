"""Which display names are accepted, and how much of them other customers see."""

import pytest

from nodes.core.users.display_names import parse_display_name, shorten_name

TITLES = (
    "Dr.",
    "dr",
    "Prof. Dr. med.",
    "Frau Dr.-Ing.",
    "Dipl.-Ing.",
    "Dr. h. c.",
    "Dr.in",
    "Mag.a",
    "Mrs",
    "PD Dr.",
)


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        *((f"{title} Anna Maria Schmidt", "Anna S.") for title in TITLES),
        *((f"Arun {relation} Kumar", "Arun K.") for relation in ("s/o", "S/O", "d/o.", "a/l", "bin")),
        *((f"Drew King {suffix}", "Drew K.") for suffix in ("Jr.", "III", "Ph.D.", "M.Sc. MBA", "-")),
        ("Dr.Anna Schmidt", "Anna S."),
        ("Dr. Schmidt", "S."),
        ("Dr.", "D."),
        ("A.K. Sen", "A.K. S."),
        ("Jan 'Hooft", "Jan H."),
        ("王小明", "王*明"),
        ("王伟", "*伟"),
        ("欧阳小明", "欧*明"),
        ("王小明 Wang", "王*明"),
        ("김민수", "김*수"),
        ("Dr. 김 민준", "김*준"),
        ("山田 さくら", "山*ら"),
    ],
)
def test_a_shortened_name_identifies_a_person_without_showing_the_full_name(name, shown):
    assert shorten_name(parse_display_name(name)) == shown


@pytest.mark.parametrize("name", ["Café / Merchant", "shop.example/pay", "s/o Kumar"])
def test_a_slash_is_refused_outside_an_abbreviated_relation(name):
    with pytest.raises(ValueError, match="remove '/'"):
        parse_display_name(name)
