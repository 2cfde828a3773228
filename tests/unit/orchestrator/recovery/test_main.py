"""The recovery program prints its result as JSON, or its error in one line."""

import json
import os
import re

import pytest
from click.testing import CliRunner

from orchestrator.recovery.__main__ import main
from tests.support.databases import alter
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.recovery import declare_in_file


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay()
    cluster.pay()
    cluster.stop()
    declare_in_file(cluster.paths["gateway"], {"alice": 1000, "bob": 1000})
    return cluster


def recover(cluster, node, *options, banks=BANKS):
    gateway = cluster.paths["gateway"]
    arguments = [node, f"--gateway={gateway}"]
    arguments += [word for bank in banks for word in ("--bank", bank, str(cluster.paths[bank]))]
    return CliRunner().invoke(main, [*arguments, "--by=eve", "--reason=disk lost", *options])


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_the_result_is_printed_as_json(cluster, node):
    cluster.paths[node].unlink()
    assert json.loads(recover(cluster, node, "--uncertain-access=keep").stdout)["committed"] == 2


def test_an_error_is_one_line(cluster):
    result = recover(cluster, "gateway", banks=["HDFC"])
    assert result.exit_code == 1
    assert (
        result.stderr == "Error: HDFC has payments with ICICI, so the recovery also needs that bank's database\n"
    )


def test_a_corrupt_database_must_be_moved_away(cluster):
    alter(cluster.paths["HDFC"], "UPDATE journal SET reason = 7")
    assert "restore the newest intact copy, or move it away" in recover(cluster, "HDFC").stderr


@pytest.mark.parametrize("option", ["--reason=", "--reason=two\nlines", "--by=not a name"])
def test_an_invalid_operator_or_reason_is_a_usage_error(cluster, option):
    result = recover(cluster, "gateway", option)
    assert result.exit_code == 2
    assert f"{option.partition('=')[0]} must be" in result.stderr


@pytest.mark.parametrize("older", ["gateway", "HDFC", "ICICI"])
@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_an_older_database_is_refused_and_left_unchanged(cluster, tmp_path, node, older):
    alter(cluster.paths[older], "PRAGMA user_version = 5")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert f"{older}.db was written by a release before 1.2" in recover(cluster, node).stderr
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_the_progress_goes_to_its_own_descriptor_and_an_error_does_not(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.common.progress._DELAY_S", 0)
    monkeypatch.setattr("nodes.common.progress._LOG_INTERVAL_S", 0)
    monkeypatch.setattr("nodes.storage.copy.RECORDS_PAGE", 1)  # An estimate needs at least two pages.
    descriptor = os.open(progress := tmp_path / "progress", os.O_WRONLY | os.O_CREAT)
    cluster.paths["gateway"].unlink()
    result = recover(cluster, "gateway", f"--progress-fd={descriptor}")
    assert result.stderr.startswith("Error: part of the gateway's history is missing")
    assert re.fullmatch(r"writing the missing transactions: 100 %, .* left", progress.read_text().splitlines()[-1])
