"""The architecture page and the tests' folders follow the product's tree."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_picture_shows_every_package_and_no_other():
    shown = re.findall(r'class="name">(\w+)<', (ROOT / "docs/images/packages.svg").read_text())
    packages = {
        file.parent.name
        for top in ("client", "nodes", "orchestrator")
        for file in ROOT.glob(f"{top}/*/__init__.py")
    }
    assert set(shown) == packages | {"shops", "ledgers"}


def test_every_folder_of_unit_tests_has_its_folder_in_the_product():
    unit = ROOT / "tests/unit"
    folders = {file.parent.relative_to(unit) for file in unit.rglob("test_*.py")}
    assert [folder for folder in folders if not any((ROOT / folder).rglob("__init__.py"))] == []
