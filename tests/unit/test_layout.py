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


def test_the_table_of_subjects_lists_every_subject_and_only_folders_that_exist():
    section = (ROOT / "docs/explanation/architecture.md").read_text().partition("## Where each subject is")[2]
    heading, _, *rows = (line.split("|")[2:-1] for line in section.splitlines() if line.startswith("|"))
    listed = {
        ROOT / parent.split("`")[1] / name
        for row in rows
        for parent, cell in zip(heading, row, strict=True)
        for name in cell.split("`")[1::2]
    }
    assert [folder for folder in listed if not folder.is_dir()] == []
    assert {file.parent for file in ROOT.glob("nodes/gateway/services/*/__init__.py")} <= listed
