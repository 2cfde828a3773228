"""What a console learns from its command line, when it is started by hand and when the planner writes it."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from nodes.web.main import main
from orchestrator.config.cluster_yaml import load_config
from orchestrator.supervisor.lifecycle.planner import cluster_settings, node_command
from tests.support.console_options import console_options

CONFIG = """
demo: true
banks: {ICICI: {address: localhost:1002}, SBI: {address: localhost:1003}, HDFC: {address: localhost:1001}}
console: {replicas: [localhost:1080, {address: localhost:1081, audience: customers}]}
"""


@pytest.fixture
def config(tmp_path):
    shutil.copy(Path(__file__).parents[4] / "users.json", tmp_path)
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    return load_config(tmp_path / "cluster.yaml")


def plan(config, index, **changes):
    return node_command(config, config.folder, replace(config.web_members[index], **changes))


def test_a_console_with_only_the_required_options_monitors_the_gateway_and_links_to_itself():
    options = console_options("--gateway", "one:1,two:2")
    assert options.processes == (("gateway-1", "gateway", "one:1"), ("gateway-2", "gateway", "two:2"))
    assert options.link("/activate", is_staff=True) == "http://localhost:5080/activate"


def test_the_console_of_a_demo_learns_its_users_but_no_password_hash(config):
    command = plan(config, 0)
    kinds = {user.name: user.kind for user in console_options(*command).demo_users}
    assert (kinds["alice"], kinds["shop"], len(kinds)) == ("customer", "merchant", 6)
    assert not [word for word in command if "argon2" in word or word.endswith(("cluster.yaml", "users.json"))]


def test_an_invalid_users_json_only_removes_the_demo_users_and_is_no_drift(config):
    before = cluster_settings(config)
    config.users.write_text("{")
    assert (console_options(*plan(config, 0)).demo_users, cluster_settings(config)) == ((), before)


def test_a_console_for_customers_learns_nothing_that_only_staff_need(config):
    options = console_options(*plan(config, 1))
    assert not any((options.control_socket, options.listed_processes, options.demo_users, options.staff_url))


def test_an_exported_console_is_never_a_demo_and_links_each_user_to_the_right_console(config):
    options = console_options(*plan(config.model_copy(update={"allow_demo_passwords": True}), 0, is_local=False))
    assert not any((options.demo, options.demo_users, options.allow_demo_passwords, options.control_socket))
    assert (options.link(""), options.link("", is_staff=True)) == (
        "http://localhost:1081",
        "http://localhost:1080",
    )


@pytest.mark.parametrize(
    "wrong", ["--currency XYZ", "--time-zone Mars", "--process HDFC HDFC nowhere", "--demo-user bob customer 00"]
)
def test_a_wrong_option_is_named(config, wrong):
    command = plan(config, 1)
    result = CliRunner().invoke(main, [*command[command.index("nodes.web") + 1 :], *wrong.split()])
    assert (result.exit_code, wrong.split()[0] in result.stderr) == (2, True)
