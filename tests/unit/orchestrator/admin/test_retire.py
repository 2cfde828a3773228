"""What `cluster retire` changes in the cluster's directory, depending on the answers of the nodes."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from interbank.tls import load_revocations
from interbank.v1.admin_pb2 import RetireBankResponse
from interbank.v1.operator_pb2 import GetStatusResponse
from orchestrator.admin import retire
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.pki.certificates import ensure_certificates
from tests.support.fake_admin import FakeAdmin

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Stand in for a gateway that sees no obstacle, and for the bank."""
    list(ensure_certificates(load_config(init_folder(tmp_path, has_web=False)[0])))
    node = FakeAdmin(
        RetireBank=Mock(return_value=RetireBankResponse()), GetStatus=Mock(return_value=GetStatusResponse())
    )
    for name in ("connect_gateway", "connect_bank"):
        monkeypatch.setattr(retire, name, lambda *_: nullcontext(node))
    return node


def retired_and_revoked(root):
    config = load_config(root / "cluster.yaml")
    return config.retired_banks, {identity.name for identity in load_revocations(config.folder.revoked)}


def test_a_second_retirement_keeps_the_first(node, run, tmp_path):
    assert [run("retire", bank, "--reason=merged").code for bank in ("sbi", "ICICI")] == [0, 0]
    assert retired_and_revoked(tmp_path) == (("SBI", "ICICI"), {"SBI", "ICICI"})


@pytest.mark.parametrize(("option", "unapplied", "code"), [("--dry-run", 0, 0), ("--reason=merged", 2, 1)])
def test_a_dry_run_or_a_ledger_that_lacks_transfers_retires_nothing(node, run, tmp_path, option, unapplied, code):
    node.GetStatus().bank.own_ledger.outbox = unapplied
    assert run("retire", "SBI", option).code == code
    assert node.RetireBank.call_args.args[0].dry_run
    assert retired_and_revoked(tmp_path) == ((), set())


def test_a_dry_run_shows_the_balances_that_would_be_left(node, run, tmp_path):
    balances = [{"code": "balances", "text": "alice@SBI (₹5.00)"}]
    node.RetireBank = lambda request: RetireBankResponse(obstacles=[] if request.leave_balances else balances)
    code, _, stderr = run("retire", "SBI", "--dry-run", "--leave-balances")
    assert (code, "₹5.00" in stderr, retired_and_revoked(tmp_path)) == (0, True, ((), set()))
