"""Where nodes listen, and where their callers reach them: directly, or in a test cluster through the proxy."""

import socket

import pytest

from interbank.names import split_address
from nodes.common.errors import ConfigError
from orchestrator.config.cluster_yaml import load_config
from orchestrator.supervisor.lifecycle import up
from orchestrator.supervisor.lifecycle.planner import node_command

BANKS = "banks: {HDFC: {address: localhost:6001}, SBI: {address: localhost:6002}}\n"


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "users.json").write_text('{"users": []}')
        (tmp_path / "cluster.yaml").write_text(text, encoding="utf-8")
        return load_config(tmp_path / "cluster.yaml")

    return load


@pytest.mark.parametrize(
    ("listen", "bound", "local"),
    [
        ("0.0.0.0", "0.0.0.0:443", "127.0.0.1:443"),
        ("0.0.0.0:5000", "0.0.0.0:5000", "127.0.0.1:5000"),
        ("'::'", "[::]:443", "127.0.0.1:443"),
        ("'[::]'", "[::]:443", "127.0.0.1:443"),
        ("'[::]:5000'", "[::]:5000", "127.0.0.1:5000"),
        ("'[::1]:5000'", "[::1]:5000", "[::1]:5000"),
        ("10.0.0.4", "10.0.0.4:443", "10.0.0.4:443"),
        ("bücher.example", "xn--bcher-kva.example:443", "xn--bcher-kva.example:443"),
    ],
)
def test_local_callers_use_the_listening_address(load, listen, bound, local):
    config = load(f"gateway: {{address: 192.0.2.7:443, listen: {listen}}}\n{BANKS}")
    assert (config.listen_addresses["gateway"], config.address_for("HDFC", "gateway")) == (bound, local)


def test_a_remote_bank_binds_its_listening_address_and_uses_the_public_ones(load):
    config = load(
        "gateway: {address: 192.0.2.7:443, listen: 0.0.0.0:5000}\n"
        "banks: {SBI: {address: sbi.example:443, listen: 0.0.0.0:5000, runs: elsewhere}}"
    )
    command = " ".join(node_command(config, config.folder, *config.members_of("SBI")))
    assert "--advertise sbi.example:443 --gateway 192.0.2.7:443" in command
    assert "--listen 0.0.0.0:5000" in command
    assert config.addresses["SBI"] == "sbi.example:443"


@pytest.mark.parametrize(
    ("listen", "message"),
    [
        ("0.0.0.0:6001", r"6001.*gateway\.listen"),
        ("0.0.0.0:0", "is not host:port"),
        ("5000", "is not host:port"),
        ("[::]", "quotes"),
        ("[::]:5000", "quotes"),
    ],
)
def test_a_bad_listening_address_is_reported(load, listen, message):
    with pytest.raises(ConfigError, match=message):
        load(f"gateway:\n  address: 192.0.2.7:443\n  listen: {listen}\n{BANKS}")


def test_only_a_test_cluster_has_links_and_each_has_its_own_address(load):
    config = load(BANKS + "profile: test")
    up.prepare(config)
    assert len({link.address for link in config.links}) == 5
    assert config.address_for("HDFC", "gateway") != "localhost:50052"
    # Faults do not affect a client that has no link, such as the operator.
    assert config.address_for("operator", "HDFC") == "localhost:6001"
    assert load(BANKS).links == ()


def test_a_link_keeps_its_address_unless_another_process_has_taken_it(load, monkeypatch):
    monkeypatch.setattr(up, "_PORT_RELEASE_TIMEOUT_S", 0)
    config = load(BANKS + "profile: test")
    up.prepare(config)
    taken, *others = config.links
    with socket.create_server(split_address(taken.address)):
        up.prepare(config)
    assert (config.links[0] != taken, list(config.links[1:])) == (True, others)
