"""An exposed cluster needs an explicit choice for the second approver, staff passkeys and each bank's limits."""

import re

import pytest
import yaml

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from tests.support.safeguards import decline_safeguards

CHOICES = {"second_approver", "require_staff_passkeys", "banks"}
PUBLIC = {"gateway": {"listen": "0.0.0.0"}, "allow_demo_passwords": True}


@pytest.fixture
def config(tmp_path):
    return init_folder(tmp_path, has_web=False)[0]


def add(config, settings):
    merged = yaml.safe_load(config.read_text())
    for name, bank in settings.get("banks", {}).items():
        merged["banks"].setdefault(name, {}).update(bank)
    config.write_text(yaml.safe_dump(merged | settings | {"banks": merged["banks"]}))


def suggested_lines(result):
    code, _, stderr = result
    assert code == 1
    return yaml.safe_load(stderr.rpartition("\n\n")[2])


@pytest.mark.parametrize("command", ["up", "apply", "export compose", "export envoy", "export SBI"])
def test_a_command_names_every_missing_choice_and_writes_nothing(run, config, command):
    add(config, {"allow_demo_passwords": True} if "export" in command else PUBLIC)
    lines = suggested_lines(run(*command.split()))
    assert (set(lines), set(lines["banks"])) == (CHOICES, {"HDFC", "ICICI", "SBI"})
    assert {path.name for path in config.parent.iterdir()} == {"cluster.yaml", "users.json"}


@pytest.mark.parametrize("command", ["up", "apply", "export compose", "export envoy"])
@pytest.mark.parametrize(("key", "value"), [("profile", "test"), ("demo", "true")])
def test_an_exposed_cluster_refuses_a_test_setting_and_writes_nothing(run, config, command, key, value):
    (config.parent / "users.json").write_text('{"users": []}')
    add(config, {key: value} | ({} if "export" in command else {"gateway": PUBLIC["gateway"]}))
    decline_safeguards(config)
    code, _, stderr = run(*command.split())
    assert (code, f"`{key}: {value}`" in stderr) == (1, True)
    assert {path.name for path in config.parent.iterdir()} == {"cluster.yaml", "users.json"}


@pytest.mark.parametrize("settings", [{}, PUBLIC], ids=["on loopback", "declared a demo"])
def test_only_real_exposure_forbids_the_test_settings(run, config, settings):
    add(config, settings | {"profile": "test", "demo": True})
    decline_safeguards(config)
    assert run("up", "--dry-run")[0] == 0


def test_one_error_covers_the_demo_passwords_too(run, config):
    result = run("export", "compose")
    assert "allow_demo_passwords" in result[2]
    assert set(suggested_lines(result)) == CHOICES


@pytest.mark.parametrize("console", [{}, {"console": {}}])
def test_the_suggested_lines_turn_on_every_safeguard_that_can_work(run, config, console):
    add(config, PUBLIC | console)
    assert "net_debit_cap" in run("doctor")[1]
    add(config, suggested_lines(run("up", "--dry-run")))
    assert run("up", "--dry-run")[0] == 0
    chosen = load_config(config)
    assert (chosen.second_approver, chosen.require_staff_passkeys) == (True, bool(console))
    assert all(bank.net_debit_cap and bank.ceiling for bank in chosen.banks.values())


def test_declining_is_a_choice_but_not_for_a_bank_that_is_added_to_a_deployment(run, config):
    add(config, {"allow_demo_passwords": True})
    decline_safeguards(config)
    assert run("export", "compose")[0] == 0
    assert load_config(config).banks["SBI"].net_debit_cap is None
    add(config, {"banks": {"AXIS": {"address": "localhost:1"}}})
    lines = suggested_lines(run("apply"))
    assert (list(lines), list(lines["banks"])) == (["banks"], ["AXIS"])


def test_a_single_bank_needs_no_cap_until_a_second_bank_joins(run, config):
    (config.parent / "users.json").write_text('{"users": []}')
    config.write_text("banks: {UNI: {address: 'localhost:1'}}")
    add(config, PUBLIC)
    add(config, suggested_lines(run("up", "--dry-run")))
    assert "net_debit_cap" not in config.read_text() + run("doctor")[1]
    assert run("up", "--dry-run")[0] == 0
    add(config, {"banks": {"ARTS": {"address": "localhost:2", "ceiling": "none"}}})
    for command in ("up", "apply"):
        asked = {name: list(keys) for name, keys in suggested_lines(run(command))["banks"].items()}
        assert asked == {"UNI": ["net_debit_cap"], "ARTS": ["net_debit_cap"]}


def test_the_value_that_a_recovery_writes_is_a_choice_that_turns_nothing_off(run, config):
    add(config, PUBLIC | {"second_approver": "keep"})
    decline_safeguards(config)
    assert run("up", "--dry-run")[0] == 0
    assert load_config(config).second_approver is None


def test_a_ceiling_is_an_option_of_its_bank_alone_even_if_it_is_zero(run, config):
    add(config, {"banks": {"HDFC": {"ceiling": "1,000.50"}, "ICICI": {"ceiling": "none"}, "SBI": {"ceiling": 0}}})
    options = re.findall(r"(?m)^(\w+) .*--ceiling-minor[ =](\d+)", run("up", "--dry-run")[1])
    assert options == [("HDFC", "100050"), ("SBI", "0")]
    add(config, {"banks": {"SBI": {"ceiling": "plenty"}}})
    assert "banks.SBI.ceiling" in run("up", "--dry-run")[2]
