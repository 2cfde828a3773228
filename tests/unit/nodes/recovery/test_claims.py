"""A recovery believes that a complete commit log lacks something only if a bank proves it."""

from unittest.mock import Mock

import pytest

from interbank import Unavailable
from interbank.blocking import run_without_loop
from nodes.bank import batch as bank_batch
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.replay import RecoveryError
from nodes.core.ledger import Account
from nodes.core.models import DecisionMessage, Prepare, Transaction
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.recovery.replay import Heads
from tests.support.commit_logs import Logged
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.in_process_cluster import OPENING_MINOR
from tests.support.recovery import declare_accounts, open_store, recover_files
from tests.support.recovery_site import read_dropped

pytestmark = pytest.mark.slow

UNKNOWN = ChainHead(99, 99, bytes(32))
INVENTED = Transaction(bytes(16), "alice", "SBI", "bob", "SBI", 1, "INR", "")


def post_invented_payment(nodes):
    nodes.send("SBI", [Prepare(INVENTED, 1, None)], [])
    nodes.send("SBI", [], [DecisionMessage(*INVENTED.key, 1, True)])


def invent_epoch(nodes):
    nodes.send("SBI", [Prepare(INVENTED, 9, None)], [])


def invent_checkpoint(nodes):
    nodes.now_us += 10_000_000
    nodes.banks["SBI"].chain.add_checkpoint("gateway", UNKNOWN)
    nodes.send("SBI", [], [DecisionMessage(*INVENTED.key, 1, False)])


@pytest.mark.parametrize("is_gateway_lost", [False, True])
@pytest.mark.parametrize("lie", [post_invented_payment, invent_epoch, invent_checkpoint])
def test_a_claim_without_proof_is_not_believed_and_its_postings_are_listed(tmp_path, lie, is_gateway_lost):
    cluster = Logged(tmp_path)
    with cluster.running() as nodes:
        declare_accounts(nodes.gateway.store, dict.fromkeys(("alice", "bob"), OPENING_MINOR), nodes.gateway.chain)
        nodes.pay()
        lie(nodes)
    if is_gateway_lost:
        cluster.database.unlink()
    cluster.assert_refused("--accept-loss")
    is_posted = lie is post_invented_payment
    trusting = Heads([cluster.location], COMMIT_LOG_KEY, unauthenticated=True)
    assert cluster.recover(heads=trusting, dry_run=True).committed == is_posted

    result = recover_files(nodes.paths, cluster.location)
    assert (result.decisions, list(result.banks)) == (1, ["SBI"] * is_posted)
    assert read_dropped(result) == [("alice@SBI", "-0.01"), ("bob@SBI", "0.01")] * is_posted
    assert (nodes.audit().findings, cluster.recover()) == ([], None)


def test_a_recovery_can_leave_out_a_bank_that_voted_for_an_overdraft(tmp_path):
    cluster = Logged(tmp_path)
    with cluster.running() as nodes:
        declare_accounts(nodes.gateway.store, dict.fromkeys(("alice", "bob"), OPENING_MINOR), nodes.gateway.chain)
        nodes.banks["SBI"].participant.ledger.accounts["alice"] = Account("alice", "INR", 5000)
        nodes.pay(5000, payer_bank="SBI")
    cluster.database.unlink()
    with pytest.raises(RecoveryError, match="SBI"):
        recover_files(nodes.paths, cluster.location)
    del nodes.paths["SBI"]
    result = recover_files(
        nodes.paths, cluster.location, remote_banks={"SBI": Mock(side_effect=Unavailable("down"))}
    )
    assert (result.losses, result.decisions) == ([], 1)


def test_a_proof_outlasts_late_messages_and_a_kill_and_is_void_after_the_recovery_that_it_causes(tmp_path):
    cluster = Logged(tmp_path)
    with cluster.running() as nodes:
        proof = run_without_loop(HeadProofs.load(COMMIT_LOG_KEY, nodes.gateway.store)).issue(UNKNOWN)
        messages = [bank_batch.Received([], [], [], None, proof=value) for value in (proof, b"")]
        run_without_loop(bank_batch.process_batch(nodes.banks["HDFC"], messages, 1, lambda _: None))
        nodes.pay()
    assert cluster.recover().losses
    with open_store(nodes.paths["HDFC"]) as store:
        assert run_without_loop(store.gateway_proof()) == proof
    assert cluster.recover() is None
