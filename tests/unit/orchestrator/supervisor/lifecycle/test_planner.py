"""The plan that follows from cluster.yaml."""

from itertools import pairwise

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.supervisor.lifecycle.planner import addable_banks, make_plan
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.restart_policy import RestartPolicy
from tests.support.described import node

BANKS = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"


@pytest.fixture
def config(tmp_path):
    def config(extra=""):
        (tmp_path / "cluster.yaml").write_text(BANKS + extra)
        return load_config(tmp_path / "cluster.yaml")

    return config


def test_a_remote_bank_has_no_command(config):
    plan = make_plan(config("  AXIS: {address: 127.0.0.2:1003, runs: elsewhere}"))
    assert [node.name for node in plan.nodes if node.command] == ["gateway", "HDFC", "SBI"]
    assert plan.nodes[-1].name == "AXIS"


def test_no_environment_variable_enables_failpoints_or_the_proxy(config, monkeypatch):
    for name in ("CLUSTER_PROFILE", "PROFILE", "FAILPOINTS", "CLUSTER_FAILPOINTS"):
        monkeypatch.setenv(name, "test")
    plan = make_plan(config())
    assert (plan.is_test, plan.links) == (False, [])
    assert not any("--failpoints" in node.command for node in plan.nodes)


def test_each_node_of_a_test_cluster_has_its_own_failpoint_file(config):
    plan = make_plan(config("profile: test"))
    files = {node.command[node.command.index("--failpoints") + 1] for node in plan.nodes}
    assert (plan.is_test, len(files)) == (True, 3)
    assert Plan.from_json(plan.to_json()) == plan


@pytest.mark.parametrize(
    ("running", "extra", "addable"),
    [(["HDFC"], "", ["SBI"]), (["HDFC", "RENAMED"], "", []), (["HDFC"], "profile: test", [])],
)
def test_a_bank_cannot_be_added_after_a_rename_or_to_a_test_cluster(config, running, extra, addable):
    assert addable_banks(config(extra), [node(name) for name in ("gateway", *running)]) == addable


def test_a_new_bank_with_a_bic_and_a_cap_needs_no_restart_of_the_gateway(config):
    before = make_plan(config())
    plan = make_plan(config("  AXIS: {address: localhost:1003, bic: axisinbb002, net_debit_cap: '5'}"))
    assert plan.nodes[0].command == before.nodes[0].command
    assert [key for key, value in before.settings.items() if plan.settings[key] != value] == []


def test_only_the_gateway_awaits_the_apply_of_this_start(config):
    plan = make_plan(config()).awaiting_apply("7")
    assert [node.name for node in plan.nodes if node.command[-2:] == ["--await-apply", "7"]] == ["gateway"]
    assert plan.apply_command[-2:] == ["--start-id", "7"]


@pytest.mark.parametrize(
    ("console", "url"),
    [
        ("{address: 'localhost:1080'}", "http://localhost:1080"),
        ("{address: 'pay.example:1080', listen: 0.0.0.0}", "https://pay.example:1080"),
        ("{public_url: 'https://pay.example'}", "https://pay.example"),
        ("{address: 'pay.example:443', replicas: ['localhost:1080']}", "https://pay.example:443"),
        (
            "{replicas: ['localhost:1080', {address: 'localhost:1081', audience: customers}]}",
            "http://localhost:1081",
        ),
    ],
)
def test_payment_links_lead_to_where_customers_reach_the_console(config, console, url):
    command = make_plan(config(f"console: {console}")).nodes[0].command
    assert command[command.index("--checkout-url") + 1] == url


def test_a_replica_of_the_console_can_have_an_audience_of_its_own(config):
    replicas = "['localhost:1080', {address: 'localhost:1081', audience: everyone}]"
    plan = make_plan(config(f"console: {{audience: customers, replicas: {replicas}}}"))
    assert [node.name for node in plan.nodes if "--customers-only" in node.command] == ["console-1"]


def test_an_activation_link_leads_to_a_replica_that_admits_its_user(config):
    replicas = "['localhost:1080', {address: 'localhost:1081', audience: everyone}]"
    console = config(f"console: {{audience: customers, replicas: {replicas}}}").console
    assert console.activation_url("abc") == "http://localhost:1080/activate#abc"
    assert console.activation_url("abc", is_staff=True) == "http://localhost:1081/activate#abc"


def test_the_payment_timeout_reaches_every_node(config):
    plan = make_plan(config("gateway: {payment_timeout: 1m}\napi: {address: 'localhost:1003'}"))
    timeouts = {node.name: node.command[node.command.index("--payment-timeout") + 1] for node in plan.nodes}
    assert timeouts == dict.fromkeys(["gateway", "HDFC", "SBI", "api"], "60s")


@pytest.mark.parametrize(
    ("console", "origins", "hosts"),
    [
        ("{}", ["http://localhost:5080"], ["localhost"]),
        ("{address: '127.0.0.1:1080'}", ["http://127.0.0.1:1080"], []),
        ("{address: '[::1]:1080'}", ["http://[::1]:1080"], []),
        ("{address: 'localhost:80'}", ["http://localhost"], ["localhost"]),
        ("{address: 'Pay.Example:443', listen: 0.0.0.0}", ["https://pay.example"], ["pay.example"]),
        ("{address: 'pay.example:80', listen: 0.0.0.0}", ["https://pay.example:80"], ["pay.example"]),
        (
            "{address: 'bücher.example:443', listen: 0.0.0.0}",
            ["https://xn--bcher-kva.example"],
            ["xn--bcher-kva.example"],
        ),
        (
            "{public_url: 'https://pay.example/'}",
            ["https://pay.example", "http://localhost:5080"],
            ["localhost", "pay.example"],
        ),
        (
            "{address: 'pay.example:443', replicas: ['127.0.0.1:1080']}",
            ["https://pay.example", "https://127.0.0.1:1080"],
            ["pay.example"],
        ),
        (
            "{replicas: ['localhost:1080', {address: 'localhost:1081', audience: customers}]}",
            ["http://localhost:1081", "http://localhost:1080"],
            ["localhost"],
        ),
    ],
)
def test_the_gateway_gets_each_origin_of_the_console_as_a_browser_writes_it(config, console, origins, hosts):
    loaded = config(f"console: {console}")
    command = make_plan(loaded).nodes[0].command
    assert [value for flag, value in pairwise(command) if flag == "--console-origin"] == origins
    assert loaded.passkey_hosts == hosts


@pytest.mark.parametrize("setting", ["true", "false"])
def test_the_gateway_requires_passkeys_of_staff_only_if_the_cluster_does(config, setting):
    command = make_plan(config(f"console: {{}}\nrequire_staff_passkeys: {setting}")).nodes[0].command
    assert ("--require-staff-passkeys" in command) == (setting == "true")


SETTINGS = """\
  AXIS: {address: localhost:1003, database: "postgresql://axis@db/axis", require_standby: true, lease_duration: 4s}
currency: EUR
time_zone: Asia/Tokyo
max_clock_offset: 20s
retention: 400d
settlement: {close_at: "17:00"}
outgoing_proxy: {url: "http://proxy:3128", credentials_file: proxy.secret}
gateway: {monitoring: localhost:1004, limits: {max_concurrent_calls: 7, rate_limit: 9}}
api:
  public_url: https://api.example
  trusted_proxies: [10.0.0.0/8, 11.0.0.0/8]
  webhooks: {allow: [12.0.0.0/8]}
console: {idle_timeout: 5m, trusted_proxies: [11.0.0.0/8]}
restart: {backoff: 2s, max_backoff: 3s, give_up_after: 4 starts in 50s}
liveness: {interval: 2s, hung_after: 60s}
"""


@pytest.mark.slow
def test_each_setting_reaches_exactly_the_processes_that_it_concerns(config, tmp_path):
    plan = make_plan(config(SETTINGS))
    expected = {
        "--currency EUR": "gateway console",
        "--time-zone Asia/Tokyo": "gateway console",
        "--close-at 17:00": "gateway",
        "--monitoring localhost:1004": "gateway",
        "--max-concurrent-calls 7": "gateway",
        "--rate-limit 9": "gateway",
        "--require-standby": "AXIS",
        "--lease-duration 4s": "AXIS",
        "--retention-days 400": "gateway HDFC SBI AXIS",
        "--max-clock-offset 20s": "gateway HDFC SBI AXIS api console",
        f"--revoked {plan.folder.revoked}": "gateway HDFC SBI AXIS",
        "--outgoing-proxy http://proxy:3128": "gateway api",
        f"--outgoing-proxy-credentials {tmp_path}/proxy.secret": "gateway",
        f"--outgoing-proxy-credentials {tmp_path}/state/api.credentials/proxy-credentials": "api",
        "--public-url https://api.example": "api",
        "--webhook-allow 12.0.0.0/8": "api",
        "--trusted-proxy 10.0.0.0/8": "api",
        "--trusted-proxy 11.0.0.0/8": "api console",
        "--idle-timeout 300s": "console",
        "--payment-timeout 2s": "gateway HDFC SBI AXIS api console",
        "--clock-fault": "",
    }
    for flag, names in expected.items():
        assert [
            node.name for node in plan.nodes if f"{flag} " in " ".join([*node.command, ""])
        ] == names.split(), flag
    assert plan.policy == RestartPolicy(
        backoff_s=2, max_backoff_s=3, start_limit=4, start_limit_window_s=50, hung_after_s=60
    )
    assert ("--interval", "2.0") in pairwise(plan.health_check_command)


@pytest.mark.parametrize(
    ("extra", "is_refused"),
    [
        ("", False),
        ("console: {listen: 0.0.0.0}", True),
        ("console: {listen: 0.0.0.0}\nallow_demo_passwords: true", False),
    ],
)
@pytest.mark.slow
def test_demo_passwords_are_refused_once_other_machines_can_connect(config, extra, is_refused):
    assert ("--refuse-demo-passwords" in make_plan(config(extra)).nodes[0].command) == is_refused


@pytest.mark.parametrize(
    ("console", "origins"),
    [
        ("{address: 'localhost:1'}", []),
        ("{address: 'localhost:1', audience: customers}", ["http://localhost:1"]),
        (
            "{public_url: 'https://pay.example', staff_public_url: 'https://staff.example',"
            " replicas: ['localhost:2', {address: 'localhost:1', audience: customers}]}",
            ["https://pay.example", "http://localhost:1"],
        ),
    ],
)
def test_the_gateway_learns_which_origins_belong_to_the_customers_console(config, console, origins):
    gateway, *_ = make_plan(config(f"{SETTINGS.partition('console:')[0]}console: {console}")).nodes
    assert [value for flag, value in pairwise(gateway.command) if flag == "--customer-origin"] == origins
