"""`cluster settlement close` without a response."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from interbank import OutcomeUnknown
from orchestrator.cli.money import settlement
from orchestrator.config.paths import init_folder


@pytest.mark.parametrize("error", [OutcomeUnknown("lost"), KeyboardInterrupt()])
def test_an_unknown_outcome_names_the_command_that_is_safe_to_repeat(tmp_path, monkeypatch, error):
    gateway = Mock(get_window=lambda: Mock(number=7), close_window=Mock(side_effect=error))
    monkeypatch.setattr(settlement, "_connect", lambda _: nullcontext(gateway))
    result = CliRunner().invoke(settlement.close, ["-f", str(init_folder(tmp_path)[0])])
    assert (result.exit_code, "`cluster settlement close 7`" in result.stderr) == (1, True)
