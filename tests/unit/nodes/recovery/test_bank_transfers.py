"""After a recovery, each recorded transfer has its deposit, was dismissed, or is in the unmatched list."""

import shutil

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.bank_transfers import Statement, StatementEntry, identify
from nodes.core.models import Kind
from nodes.gateway.queries.funding import Series
from nodes.storage.gateway_tables import save_bank_transfers
from tests.support.every_kind import order
from tests.support.recovery import log_location, open_store
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

HOUR_US = 3600 * 1_000_000


def record(nodes, amount_minor, *, is_credited=True, **fields):
    entry = StatementEntry("2027-01-05", amount_minor, "INR")
    [transfer] = identify(Statement("DE89370400440532013000", "SBI", "INR", [entry]), [])
    if is_credited:
        payment_id = Series.of_row_id(transfer.row_id).first_id
        nodes.submit(replace(order(Kind.DEPOSIT, "bob", amount_minor), payment_id=payment_id))
    run_without_loop(nodes.gateway.store.commit(save_bank_transfers([replace(transfer.close(), **fields)])))


def read_open(site):
    with open_store(site.paths["gateway"]) as store:
        return {
            row.amount_minor: row.is_open for row in run_without_loop(store.tables.bank_transfers.read_rows(0, 9))
        }


def test_a_step_back_lists_the_transfers_whose_deposits_it_discards(site):
    with site.running() as nodes:
        record(nodes, 1)
    with site.running() as nodes:
        nodes.now_us = 2 * HOUR_US
        record(nodes, 2), record(nodes, 3, is_credited=False, is_dismissed=True)
    site.recover(to_us=HOUR_US)
    assert read_open(site) == {1: False, 2: True, 3: False}


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_recovery_keeps_the_transfers_and_lists_one_whose_deposit_is_not_in_its_history(site, has_backup):
    with site.running() as nodes:
        record(nodes, 1), record(nodes, 2, is_credited=False)
    if has_backup:
        site.back_up("second")
        shutil.rmtree(log_location(site.root).folder)
    site.suffer(gateway="lost")
    site.recover(accept_loss=has_backup)
    assert read_open(site) == {1: False, 2: True}
