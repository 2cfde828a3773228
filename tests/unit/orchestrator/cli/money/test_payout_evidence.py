"""The commands that resolve what stops the payouts explain a mistyped account before they connect."""

import pytest
from click.testing import CliRunner

from orchestrator.cli.money.payout_evidence import dismiss, resolve_debits
from orchestrator.config.paths import init_folder


@pytest.mark.parametrize("part", ["anna=50", "anna@=50", "@UNI=50", "anna@UNI"])
@pytest.mark.parametrize(("command", "option"), [(dismiss, "--take-back"), (resolve_debits, "--withdraw")])
def test_an_incomplete_account_or_amount_is_refused_with_the_option_and_its_form(tmp_path, command, option, part):
    folder = str(init_folder(tmp_path)[0])
    result = CliRunner().invoke(command, ["E1", option, part, "--reason=why", "--by=olga", "-f", folder])
    error = result.stderr.splitlines()[-1]
    assert (result.exit_code, option in error, "ACCOUNT@BANK=AMOUNT" in error) == (2, True, True)
