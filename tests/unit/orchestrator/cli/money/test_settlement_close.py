"""`cluster settlement close` without a number, or without a response."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from interbank import OutcomeUnknown
from interbank.v1.settlement_pb2 import GetWindowResponse
from orchestrator.cli.money import settlement
from orchestrator.config.paths import init_folder
from tests.support.fake_admin import FakeAdmin


@pytest.mark.parametrize("error", [OutcomeUnknown("lost"), KeyboardInterrupt()])
def test_an_unknown_outcome_names_the_command_that_is_safe_to_repeat(tmp_path, monkeypatch, error):
    gateway = FakeAdmin(CloseWindow=Mock(side_effect=error))
    monkeypatch.setattr(settlement, "_connect", lambda _: nullcontext(gateway))
    result = CliRunner().invoke(settlement.close, ["7", "-f", str(init_folder(tmp_path)[0])])
    assert (result.exit_code, "`cluster settlement close 7`" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("is_terminal", "answer", "closed"), [(True, "y\n", [7]), (True, "\n", []), (True, "", []), (False, "y\n", [])]
)
def test_without_a_number_only_a_person_closes_a_window(tmp_path, monkeypatch, is_terminal, answer, closed):
    gateway = FakeAdmin(
        GetWindow=lambda _: GetWindowResponse(window={"number": 7}),
        CloseWindow=Mock(side_effect=OutcomeUnknown("lost")),
    )
    monkeypatch.setattr(settlement, "_connect", lambda _: nullcontext(gateway))
    monkeypatch.setattr(settlement, "sys", Mock(**{"stdin.isatty.return_value": is_terminal}))
    result = CliRunner().invoke(settlement.close, ["-f", str(init_folder(tmp_path)[0])], input=answer)
    assert [call.args[0].number for call in gateway.CloseWindow.call_args_list] == closed
    assert (result.exit_code, "7" in result.stderr) == (1 if is_terminal else 2, True)
