"""The growth benchmark publishes only what it has measured, and survives a failed section."""

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from tests.benchmarks.growth import __main__ as growth
from tests.benchmarks.growth import operating, sizing
from tests.benchmarks.growth.figures import Figure, Settings, format_figures
from tests.benchmarks.growth.steps import STEPS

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


def test_a_run_replaces_only_the_cells_of_its_history_and_its_database():
    page, weekly = sizing.PAGE.read_text(encoding="utf-8"), operating.duration_title(operating.WEEKLY_BACKUP)
    of_the_shop = Figure(operating.disk_title(operating.ALL_DISK), 500_000, 9000)
    figures = [*FIGURES, of_the_shop, Figure(weekly, 2_000_000, 5400), Figure(weekly, 20_000, 1)]
    published = sizing.publish(page, "postgresql", [sizing.HISTORIES["Campus"]], figures, "today")
    lines = zip(page.splitlines(), published.splitlines(), strict=True)
    (old_figure, figure), (old_conditions, conditions) = ((old, new) for old, new in lines if old != new)
    assert figure.startswith("| Weekly backup")
    assert figure == old_figure.rpartition(" | ")[0] + " | 90 min |"
    assert conditions.startswith("| Campus")
    assert conditions == old_conditions.rpartition(" | ")[0] + " | today |"


def test_the_published_steps_are_among_those_that_are_timed():
    published = {row.title for row in sizing.ROWS if "`" in row.title}
    assert published
    assert published <= {f"{step.title} (ms)" for step in STEPS}


def test_a_history_that_the_guide_lacks_is_refused_before_it_is_generated():
    result = CliRunner().invoke(growth.main, ["--publish", "--payments", "1000"])
    assert result.exit_code == 2
    assert sizing.OPTIONS["Campus"] in result.output


def test_a_comparison_with_another_checkout_is_not_published(tmp_path):
    result = CliRunner().invoke(growth.main, ["--publish", "--against", str(tmp_path)])
    assert result.exit_code == 2
    assert "omit --publish or --against" in result.output
