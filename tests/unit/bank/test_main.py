"""The flags of a bank: what could never work is refused at once."""

import pytest
from click.testing import CliRunner

from nodes.bank import __main__ as bank

NAMES = "--name SBI --gateway pay.example:50052"
FILES = "--accounts a --database d --ca c --certificate c --key k --log l --audit a"


def run(monkeypatch, *more):
    monkeypatch.setattr(bank, "run_node", lambda _: 0)
    return CliRunner().invoke(bank.main, [*NAMES.split(), *FILES.split(), *more])


@pytest.mark.parametrize("listen", ["0.0.0.0:60053", "[::]:60053"])
def test_a_bank_that_listens_on_all_addresses_must_say_where_it_is_reached(monkeypatch, listen):
    result = run(monkeypatch, "--listen", listen)
    assert result.exit_code == 2
    assert f"--advertise is needed: at {listen} the gateway would reach itself" in result.stderr
    assert run(monkeypatch, "--listen", listen, "--advertise", "sbi.example:60053").exit_code == 0


@pytest.mark.parametrize("listen", ["localhost:60053", "10.0.0.5:60053", "[::1]:60053"])
def test_any_other_bank_is_reached_where_it_listens(monkeypatch, listen):
    assert run(monkeypatch, "--listen", listen).exit_code == 0
