"""The commands that resolve what stops the payouts name the option that has a mistyped account or amount."""

from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from interbank.errors import FailedPrecondition, invalid_field
from orchestrator.cli.money.payout_evidence import dismiss, resolve_debits
from orchestrator.config.paths import init_folder
from tests.support.lazy_names import replace_everywhere


@pytest.mark.parametrize("part", ["anna=50", "anna@=50", "@UNI=50", "anna@UNI"])
@pytest.mark.parametrize(("command", "option"), [(dismiss, "--take-back"), (resolve_debits, "--withdraw")])
def test_an_incomplete_account_or_amount_is_refused_with_the_option_and_its_form(tmp_path, command, option, part):
    folder = str(init_folder(tmp_path)[0])
    result = CliRunner().invoke(command, ["E1", option, part, "--reason=why", "--by=olga", "-f", folder])
    error = result.stderr.splitlines()[-1]
    assert (result.exit_code, option in error, "ACCOUNT@BANK=AMOUNT" in error) == (2, True, True)


@pytest.mark.parametrize("field", ["take_back_account", "take_back_minor"])
def test_the_gateways_refusal_of_a_stated_amount_names_the_option(tmp_path, monkeypatch, field):
    replace_everywhere(monkeypatch, "orchestrator.admin.client.connect_gateway", connect := MagicMock())
    connect().__enter__().call.side_effect = invalid_field(field, "must be another")
    connect().__exit__.return_value = False
    arguments = ["E1", "--take-back=anna@UNI=50", "--reason=why", "--by=olga", "-f", str(init_folder(tmp_path)[0])]
    result = CliRunner().invoke(dismiss, arguments)
    assert (result.exit_code, field in result.stderr) == (2, False)
    assert all(text in result.stderr.splitlines()[-1] for text in ("--take-back", "must be another"))


def test_the_command_adds_its_options_to_the_gateways_request_for_a_decision(tmp_path, monkeypatch):
    replace_everywhere(monkeypatch, "orchestrator.admin.client.connect_gateway", connect := MagicMock())
    connect().__enter__().call.side_effect = refusal = FailedPrecondition("decide")
    connect().__exit__.return_value, refusal.reason = False, "RECALL_IN_PAYOUT"
    result = CliRunner().invoke(dismiss, ["E1", "--reason=why", "--by=olga", "-f", str(init_folder(tmp_path)[0])])
    [note] = result.exception.__notes__
    assert all(option in note for option in ("--take-back", "--keep-payouts"))
