"""A recovery keeps every signature that it can, and names the others."""

import time

import pytest

from interbank.blocking import run_without_loop
from nodes.core.closed_loop.signatures import Signature
from nodes.gateway.batch import close_window
from nodes.storage.gateway_tables import SIGNATURE, save_rows
from orchestrator.backup.report import describe_plan
from tests.support.recovery import open_store
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

HOUR_US = 3600 * 1_000_000


def close(nodes, at_us):
    return run_without_loop(close_window(nodes.gateway, "dave", at_us))


def sign(nodes, window, at_us):
    signature = Signature(window.number, "SBI", window.closed_at_us, at_us, "olga", b"figures")
    run_without_loop(nodes.gateway.store.commit(save_rows({SIGNATURE: [signature]})))
    return signature


def read_signatures(site):
    with open_store(site.paths["gateway"]) as store:
        return run_without_loop(store.tables.read_page(SIGNATURE))


def sign_around_a_backup(site):
    with site.running() as nodes:
        first, second = close(nodes, 5), close(nodes, 6)
        saved = sign(nodes, first, 7)
    site.back_up("second")
    with site.running() as nodes:
        return [saved, sign(nodes, second, 8)]


def test_the_backup_and_the_log_keep_every_signature(site):
    signatures = sign_around_a_backup(site)
    site.suffer(gateway="lost")
    assert (site.recover().gateway.unsigned, read_signatures(site)) == ([], signatures)


def test_a_recovery_without_the_log_names_the_window_whose_signature_it_loses(site):
    saved, _ = sign_around_a_backup(site)
    site.suffer(gateway="lost"), site.lose("commit-log")
    result = site.recover(accept_loss=True)
    assert read_signatures(site) == [saved]
    assert [period.split()[1] for period in result.gateway.unsigned] == ["3", "2"]
    assert any("window 2 at SBI" in line for line in describe_plan(result))


def test_a_step_back_keeps_the_earlier_signatures_and_names_the_later_ones(site):
    moment_us = time.time_ns() // 1000
    with site.running() as nodes:
        first, second = close(nodes, moment_us - 2), close(nodes, moment_us - 1)
        kept = sign(nodes, first, moment_us)
        sign(nodes, second, moment_us + 1)
        sign(nodes, close(nodes, moment_us + HOUR_US), moment_us + HOUR_US)
    result = site.recover(to_us=moment_us)
    assert read_signatures(site) == [kept]
    plan = "\n".join(describe_plan(result))
    assert [f"window {number} at SBI" in plan for number in (1, 2, 3)] == [False, True, True]
