"""The growth benchmark publishes each table separately, and survives a failed section."""

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from tests.benchmarks.growth import __main__ as growth
from tests.benchmarks.growth import operating
from tests.benchmarks.growth.figures import Figure, Settings, format_figures

pytestmark = pytest.mark.slow

RESTORE_S = operating.duration_title(operating.RESTORE)
FIGURES = [
    Figure(RESTORE_S, 20_000, 3.2),
    Figure(RESTORE_S, 2_000_000, 23.0),
    Figure(operating.disk_title(operating.GATEWAY_DISK), 2_000_000, 430),
]


def test_a_target_is_judged_at_the_largest_size():
    figures = [Figure("peak, MB", 2000, 401, "large", at_most=400), Figure("peak, MB", 10, 0.5, at_most=400)]
    assert format_figures(figures).splitlines()[2] == "| peak, MB | 0.5 | 401 | ≤ 400: **missed** | large |"


def test_a_failed_section_loses_no_figure_and_a_later_run_finds_them_all(tmp_path, monkeypatch):
    def fail(*_):
        yield FIGURES[0]
        raise CommandError("the needle was not found")

    sections = {"failing": growth.Section(fail), "passing": growth.Section(lambda *_: FIGURES[1:])}
    monkeypatch.setattr(growth, "SECTIONS", sections)
    results = growth.Results(tmp_path / "figures.json")
    for name in sections:
        results.run([], Settings(1, 1, 1), name)
    assert results.failures == {"failing": "the needle was not found"}
    assert growth.Results(tmp_path / "figures.json").figures(sections) == FIGURES


def test_each_table_is_published_apart_and_without_its_targets():
    peak = Figure("Peak memory (MB)", 5000, 401, "large", at_most=400)
    page = growth.PAGE.read_text(encoding="utf-8")
    for store in ("sqlite", "postgresql"):
        page = growth.publish_table(page, f"measured-{store}", store, FIGURES, "Measured earlier.")
    page = growth.publish_table(page, "closed-loop", "sqlite", [peak], "Measured today.")
    page = growth.publish_table(page, "recover-bank", "sqlite", FIGURES, "Recovered today.")
    assert f"| {peak.title} | 401 | large |" in page
    assert "Target" not in page
    assert page.count("Measured earlier.") == 2


def test_a_comparison_with_another_checkout_is_not_published(tmp_path):
    result = CliRunner().invoke(growth.main, ["--publish", "--against", str(tmp_path)])
    assert result.exit_code == 2
    assert "omit --publish or --against" in result.output
