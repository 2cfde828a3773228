"""The flags of a bank: what could never work is refused at once."""

import sys

import pytest

from nodes.bank import __main__ as bank

NAMES = "--name SBI --gateway pay.example:50052"
FILES = "--accounts a --database d --ca c --certificate c --key k --log l --audit a"


def parse(monkeypatch, *more):
    monkeypatch.setattr(sys, "argv", ["bank", *NAMES.split(), *FILES.split(), *more])
    return bank._parse_flags()


@pytest.mark.parametrize("listen", ["0.0.0.0:60053", "[::]:60053"])
def test_a_bank_that_listens_on_all_addresses_must_say_where_it_is_reached(monkeypatch, capsys, listen):
    with pytest.raises(SystemExit):
        parse(monkeypatch, "--listen", listen)
    assert f"error: --advertise is needed: at {listen} the gateway would reach itself" in capsys.readouterr().err
    assert parse(monkeypatch, "--listen", listen, "--advertise", "sbi.example:60053").listen == listen


@pytest.mark.parametrize("listen", ["localhost:60053", "10.0.0.5:60053", "[::1]:60053"])
def test_any_other_bank_is_reached_where_it_listens(monkeypatch, listen):
    assert parse(monkeypatch, "--listen", listen).advertise is None
