"""A bank's command line."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from nodes.bank import main as main_module

OPTIONS = (
    "--name SBI --gateway pay.example:1 --accounts a --database d --ca c --certificate c --key k --log l --audit a"
)


@pytest.mark.parametrize(
    ("addresses", "is_valid"),
    [
        ("--listen 0.0.0.0:60053", False),
        ("--listen [::]:60053", False),
        ("--listen 0.0.0.0:60053 --advertise sbi.example:60053", True),
        ("--listen localhost:60053", True),
        ("--listen [::1]:60053", True),
    ],
)
def test_a_bank_that_listens_on_a_wildcard_address_must_advertise_another(monkeypatch, addresses, is_valid):
    monkeypatch.setattr(main_module, "run_node", Mock(return_value=0))
    result = CliRunner().invoke(main_module.main, f"{OPTIONS} {addresses}".split())
    assert (result.exit_code, "--advertise is required" in result.output) == (
        (0, False) if is_valid else (2, True)
    )


@pytest.mark.parametrize("name", ["../SBI", "SBI\n"])
def test_a_bank_with_an_invalid_name_does_not_start(name):
    result = CliRunner().invoke(main_module.main, [*OPTIONS.split(), "--listen=localhost:1", f"--name={name}"])
    assert result.exit_code == 2
    assert "Invalid value for '--name'" in result.output
