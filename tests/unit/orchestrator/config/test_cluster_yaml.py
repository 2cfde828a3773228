"""Every error in cluster.yaml is reported at once, with its line and key."""

import re

import pytest

from nodes.common.errors import CommandError, ConfigError
from nodes.rpc.interceptors.limits import Limits
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.topology import require_test_profile

MINIMAL = "banks:\n  HDFC: {address: localhost:1001}\n"


@pytest.fixture
def read(tmp_path):
    def read(text):
        path = tmp_path / "cluster.yaml"
        path.write_text(text)
        return load_config(path)

    return read


def errors(read, text):
    with pytest.raises(ConfigError) as caught:
        read(text)
    return str(caught.value).splitlines()


def test_the_default_limits_are_those_of_a_gateway_started_by_hand(read):
    """They are written twice, because importing the gateway's would slow down every command."""
    assert Limits(**read(MINIMAL).gateway.limits.model_dump()) == Limits()


@pytest.mark.parametrize("limits", ["rate_limit: 0", "rate_limit: 1.5", "max_concurrent_calls: off"])
def test_a_limit_must_be_a_positive_whole_number(read, limits):
    with pytest.raises(ConfigError, match="is not a whole number above 0"):
        read(f"{MINIMAL}gateway: {{limits: {{{limits}}}}}")


URL = "postgresql://u@db/one"
PAIR = "replicas: [localhost:1, localhost:2]"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"gateway: {{{PAIR}}}", "gateway.replicas: replicas must share one PostgreSQL database"),
        (f"api: {{{PAIR}}}", "api.replicas: replicas must share one PostgreSQL database"),
        (f"console: {{{PAIR}, listen: 0.0.0.0}}", "console.listen: cannot be combined with replicas"),
        ("console: {replicas: [a:1, b:1, a:1]}", "port 1 is also the port of console.replicas.0"),
        ("console: {replicas: [localhost:1001]}", "port 1001 is also the port of banks.HDFC"),
        (f"gateway: {{{PAIR}, database: {URL}, address: a:3}}", "gateway.address: cannot be combined with"),
        (f"gateway: {{replicas: 2, database: {URL}}}", "gateway.replicas: must be a list, such as [localhost"),
        (f"gateway: {{replicas: [a:1, a:1], database: {URL}}}", "port 1 is also the port of gateway.replicas.0"),
        (f"gateway: {{replicas: [{{address: a:1, run: here}}], database: {URL}}}", "did you mean runs?"),
        ("gateway: {monitoring: localhost:1001}", "port 1001 is also the port of gateway.monitoring"),
        ("gateway: {database: supervised}", "gateway.database: `supervised` requires the `postgres` section"),
        ("gateway: {require_standby: true}", "gateway.require_standby: applies only with `database"),
        ("gateway: {database: postgresql://u:hunter2@db/one}", "password"),
        ("gateway: {address: postgresql://u:hunter2@db/one}", "gateway.address: a URL is not host:port"),
        ("postgres: postgresql://u:hunter2@db/one", "postgres: must be a block of keys, not a URL"),
        ("postgres: {address: localhost:1001}", "postgres.address: port 1001 is also the port of banks.HDFC"),
        ("postgres: {adress: localhost:1}", "did you mean address?"),
        (f"  A: {{database: {URL}}}", "banks.A.address: is missing"),
        (
            "  A: {address: a:1, runs: elsewhere, database: supervised}\npostgres: {}\ngateway: {address: g:2}",
            "only for",
        ),
        (
            f"  A: {{{PAIR}, database: {URL}}}\n  a-2: {{address: a:3}}",
            "'a-2' is also the name of another process",
        ),
        (
            f"  A: {{address: a:1, database: {URL}}}\ngateway: {{database: postgres://v@db/one}}",
            "database of gateway",
        ),
    ],
)
def test_a_mistake_about_replicas_or_databases_is_one_error_without_the_password(read, text, error):
    [line] = errors(read, MINIMAL + text)
    assert error in line
    assert "hunter2" not in line


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("api: {address: localhost:1001}", "api.address: port 1001 is also the port of banks.HDFC"),
        ("console: {listen: 0.0.0.0:5443}\napi: {}", "console.listen: port 5443 is also the port of api.address"),
        ("api: {webhooks: {allow: [10.1.2.3/8]}}", "api.webhooks.allow.0: '10.1.2.3/8' is not a network"),
        ("api: {webhooks: {allow: 10.0.0.0/8}}", "must be a list, such as [10.1.0.0/16]"),
        ("api: {webhooks: {alow: []}}", "did you mean allow?"),
        ("console: {adress: a:1}", "did you mean address?"),
        ("api: {database: supervised}", "api.database: `supervised` requires the `postgres` section"),
        ("api: {password_file: secret}", "api.password_file: applies only with"),
        (f"api: {{database: {URL}}}\ngateway: {{database: {URL}}}", "is also the database of gateway"),
        ("  Api: {address: a:1}", "'Api' is reserved"),
        ("clients: [Console]", "'console' is reserved for one of the cluster's own certificates"),
    ],
)
def test_a_mistake_about_the_api_or_the_console_is_one_error_with_its_line(read, text, error):
    [line] = errors(read, MINIMAL + text)
    assert error in line
    assert re.match(r"cluster.yaml\D+3\b", line)


@pytest.mark.parametrize(
    ("keys", "scheme"),
    [
        ("", "http"),
        ("address: '[::1]:1'", "http"),
        ("address: 127.0.0.2:1", "http"),
        ("listen: 0.0.0.0", "https"),
        ("address: 127.example.org:1", "https"),
    ],
)
def test_the_console_does_without_tls_only_on_loopback(read, keys, scheme):
    assert read(f"{MINIMAL}console: {{{keys}}}").console.url.startswith(f"{scheme}://")


def test_replicas_are_numbered_and_only_local_ones_listen_here(read):
    replicas = "[{address: a:1, listen: 0.0.0.0}, {address: b:1, runs: elsewhere}]"
    config = read(f"{MINIMAL}gateway: {{replicas: {replicas}, database: {URL}}}")
    assert config.addresses == {"gateway": "127.0.0.1:1,b:1", "HDFC": "localhost:1001"}
    assert config.listen_addresses == {"gateway-1": "0.0.0.0:1", "HDFC": "localhost:1001"}


def test_durations_are_read_in_their_units(read):
    config = read(MINIMAL + "restart: {backoff: 50ms, max_backoff: 1m, give_up_after: 3 starts in 2s}\n")
    assert (config.restart.backoff, config.restart.max_backoff) == (0.05, 60.0)
    assert config.restart.give_up_after == (3, 2.0)


def test_only_its_file_can_make_a_cluster_a_test_cluster(read, monkeypatch):
    for name in ("PROFILE", "CLUSTER_PROFILE", "CHAOS", "CLUSTER_CHAOS", "FAILPOINTS"):
        monkeypatch.setenv(name, "test")
    config = read(MINIMAL)
    assert (config.profile, config.is_test) == ("standard", False)
    with pytest.raises(CommandError, match=f"need a test cluster: .* into {config.folder.config}, "):
        require_test_profile(config, "failpoints")


def test_the_test_profile_makes_a_test_cluster(read):
    config = read(MINIMAL + "profile: test\n")
    assert config.is_test
    require_test_profile(config, "failpoints")


def test_a_bank_runs_here_by_default_and_one_elsewhere_may_have_the_same_port(read):
    remote = "  SBI: {address: sbi.example.org:1001, runs: elsewhere}\ngateway: {address: pay.example.org:1002}\n"
    assert read(MINIMAL + remote).remote_banks == {"SBI": "sbi.example.org:1001"}
    assert read(MINIMAL).remote_banks == {}


def test_a_bank_may_be_called_no(read):
    assert list(read("banks: {NO: {address: localhost:1}}").banks) == ["NO"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("banks: {}", "cluster.yaml:1: banks: needs at least one bank"),
        ("", "cluster.yaml:1: banks: is missing"),
        ("a: [", "cluster.yaml:1: is not valid YAML: expected the node content"),
        ("a: \x01", "cluster.yaml: is not valid YAML: unacceptable character #x0001"),
        ("[" * 600, "cluster.yaml: is nested too deeply"),
        (MINIMAL + "restart: &x {}\nliveness: *x", "cluster.yaml:4: liveness: is a YAML alias"),
        (MINIMAL + "? [a]\n: b", "cluster.yaml:3: a key must be plain text"),
        (MINIMAL + "name: NO", "cluster.yaml:3: name: 'NO' is not a valid name for a cluster"),
        (MINIMAL + "users:", "cluster.yaml:3: users: '' is not the path of a file"),
        (MINIMAL + "profile: debug", "cluster.yaml:3: profile: must be 'standard' or 'test', not 'debug'"),
        (MINIMAL + "profile: {}", "cluster.yaml:3: profile: must be 'standard' or 'test', not '{}'"),
        (MINIMAL + "profile: yes", "cluster.yaml:3: profile: must be 'standard' or 'test', not 'yes'"),
        (MINIMAL + "bancs: 5", "cluster.yaml:3: bancs: there is no such key; did you mean banks?"),
        (
            MINIMAL + "gateway: {adress: localhost:1}",
            "gateway.adress: there is no such key; did you mean address?",
        ),
        (
            MINIMAL + "colour: 5",
            "cluster.yaml:3: colour: there is no such key; docs/reference/cluster-yaml.md lists all keys",
        ),
        (MINIMAL + "banks: {}", "cluster.yaml:3: banks: is a duplicate of line 1"),
        (MINIMAL + "name: Payments", "cluster.yaml:3: name: 'Payments' is not a valid name for a cluster"),
        (MINIMAL + "currency: EURO", "cluster.yaml:3: currency: 'EURO'"),
        (MINIMAL + "gateway: 5", "cluster.yaml:3: gateway: must be a block of keys, not '5'"),
        (MINIMAL + "gateway: {address: localhost}", "gateway.address: 'localhost' is not host:port"),
        (MINIMAL + "gateway: {address: localhost:0}", "gateway.address: 'localhost:0' is not host:port"),
        (
            MINIMAL + "gateway: {address: localhost:65536}",
            "gateway.address: 'localhost:65536' is not host:port with a port from 1",
        ),
        (
            MINIMAL + "gateway: {address: localhost:1001}",
            "banks.HDFC.address: port 1001 is also the port of gateway.address",
        ),
        (MINIMAL + "gateway: {payment_timeout: 12:30}", "gateway.payment_timeout: '12:30' is not a duration"),
        (
            MINIMAL + "retention: 400",
            "retention: '400' is not a number of days; write a value such as 400d, or `forever`",
        ),
        (MINIMAL + "time_zone: India", "time_zone: 'India' is not an IANA time zone"),
        (MINIMAL + "time_zone: ../passwd", "time_zone: '../passwd' is not an IANA time zone"),
        ("banks: {A: {address: h:1, net_debit_cap: -1}}", "banks.A.net_debit_cap: '-1' is not an amount"),
        ("banks: {A: {address: h:1, net_debit_cap: ''}}", "banks.A.net_debit_cap: '' is not an amount"),
        ("banks: {A: {address: h:1, net_debit_cap: [1]}}", "banks.A.net_debit_cap: must be plain text"),
        ("currency: JPY\nbanks: {A: {address: h:1, net_debit_cap: 1.5}}", "more than the 0 decimals of JPY"),
        (MINIMAL + "settlement: {close_at: [9:00, 24:00]}", "settlement.close_at: '24:00' is not a time of day"),
        (MINIMAL + "settlement: {close_at: []}", "settlement.close_at: [] is not a time of day"),
        (MINIMAL + "settlement: {close_every: 7h}", "settlement.close_every: must divide a day"),
        (MINIMAL + "settlement: {close_every: 500ms}", "settlement.close_every: must divide a day"),
        (MINIMAL + "settlement: {close_every: monthly}", "settlement.close_every: 'monthly' is not an interval"),
        (MINIMAL + "settlement: {close_at: 17:00, close_every: month}", "cannot be combined with close_at"),
        (MINIMAL + "settlement: {close_at: 17:00, close_every: 1h}", "cannot be combined with close_at"),
        (MINIMAL + "gateway: {payment_timeout: 0s}", "gateway.payment_timeout: must be more than 0"),
        (MINIMAL + "gateway: {payment_timeout: 2h}", "must be more than 0 and at most 1h"),
        (MINIMAL + "restart: {give_up_after: often}", "restart.give_up_after: 'often' is not of the form"),
        (MINIMAL + "restart: {backoff: 9s}", "restart.max_backoff: must not be less than backoff"),
        (MINIMAL + "liveness: {hung_after: 600ms}", "liveness.hung_after: must be at least twice the interval"),
        ("profile: test\nbanks: {HDFC: {address: [a]}}", "banks.HDFC.address: must be plain text"),
        (MINIMAL + "profile: test\ngateway: {address: {a: b}}", "gateway.address: must be plain text"),
        (MINIMAL + 'users: "a\\0b"', r"users: 'a\x00b' is not the path of a file"),
        (MINIMAL + 'users: "\\ud800"', r"users: '\ud800' is not the path of a file"),
        (
            MINIMAL + "  SBI: {address: localhost:2, runs: there}",
            "banks.SBI.runs: must be 'here' or 'elsewhere', not 'there'",
        ),
        (
            MINIMAL + "  SBI: {address: localhost:2, run: here}",
            "banks.SBI.run: there is no such key; did you mean runs?",
        ),
        (
            MINIMAL + "  SBI: {address: a.example:2, runs: elsewhere}\ngateway: {address: 0.0.0.0:3}",
            "cluster.yaml:4: gateway.address: SBI runs elsewhere and cannot reach the gateway at a local address:"
            " write a host name",
        ),
        (
            MINIMAL + "  SBI: {address: localhost:2, runs: elsewhere}\nprofile: test",
            "cluster.yaml:3: banks.SBI.runs: a test cluster runs every node on this host: remove this key",
        ),
        ("banks: {Gateway: {address: localhost:1}}", "banks.Gateway: 'Gateway' is reserved"),
        (MINIMAL + "  hdfc: {address: localhost:2}", "3: banks.hdfc: 'hdfc' is also the name of banks.HDFC"),
        (MINIMAL + "clients: [hdfc]", "clients.0: 'hdfc' is also the name of banks.HDFC"),
        (MINIMAL + "currency: XAU", "currency: XAU"),
        ("banks: {../X: {address: localhost:1}}", "'../X' is not a valid name for a bank"),
        ("banks: [HDFC]", "banks: must be a block of keys"),
        (MINIMAL + "clients: till", "cluster.yaml:3: clients: must be a list, such as [till], not 'till'"),
        (
            MINIMAL + "clients: [till, my_shop]",
            "clients.1: 'my_shop' is not a valid name for a client: 1 to 32 characters from a-z",
        ),
        (MINIMAL + "operator: {name: Student\u00a0Union}", "no-break space"),
        (MINIMAL + "clients: [my\u00a0till]", "no-break space"),
        (
            MINIMAL + "clients: [operator]",
            "clients.0: 'operator' is reserved for one of the cluster's own certificates",
        ),
    ],
)
def test_an_error_is_named_with_line_and_key(read, text, expected):
    [line] = errors(read, text)
    assert expected in line


def test_duplicate_keys_and_port_clashes_are_reported_with_all_other_errors(read):
    text = MINIMAL + "gateway: {address: localhost:1001}\nname: X\nname: Y\nrestart: {backoff: 1, backoff: 2s}\n"
    keys = [line.split(": ")[1] for line in errors(read, text)]
    assert keys == ["banks.HDFC.address", "name", "name", "restart.backoff", "restart.backoff"]


def test_all_errors_are_reported_at_once_in_line_order(read):
    text = "name: X\nbanks:\n  H_C: {address: localhost:1}\n  SBI: {adress: localhost:2}\ncurrency: X\n"
    keys = [line.split(": ")[1] for line in errors(read, text)]
    assert keys == ["name", "banks.H_C", "banks.SBI.address", "banks.SBI.adress", "currency"]


def test_names_are_folded_and_never_read_as_numbers_or_booleans(read):
    banks = "".join(
        f"  {name}: {{address: localhost:{port}}}\n" for port, name in enumerate(["no", "0811", "1e3"], 1)
    )
    config = read(f"currency: czk\nclients: [Till]\nbanks:\n{banks}")
    assert (list(config.banks), config.currency, config.clients) == (["NO", "0811", "1E3"], "CZK", ("till",))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_file_may_come_from_windows(read, tmp_path, encoding):
    expected = read(MINIMAL)
    (tmp_path / "cluster.yaml").write_text(MINIMAL, encoding, newline="\r\n")
    assert load_config(tmp_path / "cluster.yaml") == expected


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"nowhere\.yaml: cannot be read: No such file"):
        load_config(tmp_path / "nowhere.yaml")


@pytest.mark.parametrize(
    ("bic", "error"), [("hdfcinbbxxx", "is already the BIC of HDFC"), ("SBI", "is not a BIC")]
)
def test_a_bic_must_be_valid_and_unique(read, bic, error):
    [found] = errors(read, f"banks:\n  HDFC: {{address: a:1, bic: HDFCINBB}}\n  SBI: {{address: a:2, bic: {bic}}}")
    assert "banks.SBI.bic" in found
    assert error in found


@pytest.mark.parametrize(
    ("settings", "key", "error"),
    [
        ("iban: de89 3704 0044 0532 0130 00, account_holder: B", "iban", "is already the IBAN of HDFC"),
        ("iban: NL91ABNA0417164301, account_holder: B", "iban", "wrong check digits"),
        ("iban: NL91ABNA0417164300, account_holder: B, ledger: example", "iban", "own ledger"),
        ("iban: NL91ABNA0417164300, account_holder: ' '", "iban", "account holder"),
        ("account_holder: B", "account_holder", "requires the IBAN"),
        (f"iban: NL91ABNA0417164300, account_holder: {'B' * 71}", "account_holder", "at most 70"),
        ('top_up_text: "a\\u202eb"', "top_up_text", "visible"),
        ("pain_version: 8", "pain_version", "09 or 03"),
    ],
)
def test_the_settings_for_top_ups_must_be_valid_and_complete(read, settings, key, error):
    first = "HDFC: {address: a:1, iban: DE89370400440532013000, account_holder: A}"
    [found] = errors(read, f"banks:\n  {first}\n  SBI: {{address: a:2, {settings}}}")
    assert f"banks.SBI.{key}" in found
    assert error in found


@pytest.mark.parametrize(
    ("written", "origin"),
    [
        ("HTTPS://Pay.Example.org:443/", "https://pay.example.org"),
        ("https://bücher.example:8443", "https://xn--bcher-kva.example:8443"),
        ("http://[::1]", "http://[::1]"),
    ],
)
def test_the_public_url_is_normalized_as_browsers_do(read, written, origin):
    assert read(f"{MINIMAL}console: {{public_url: '{written}'}}").console.public_url == origin


@pytest.mark.parametrize("timeout", ["9s", "61m"])
def test_an_idle_timeout_out_of_range_is_refused_with_the_range(read, timeout):
    with pytest.raises(ConfigError, match=r"console\.idle_timeout: must be from 10s to 1h"):
        read(f"{MINIMAL}console: {{idle_timeout: {timeout}}}")


@pytest.mark.parametrize(
    "url", ["a.org", "http://a.org", "https://a.org/pay", "https://u@a.org", "https://a.org?b", "https://"]
)
def test_a_public_url_must_be_a_secure_origin(read, url):
    with pytest.raises(ConfigError, match=r"console\.public_url: .* must"):
        read(f"{MINIMAL}console: {{public_url: '{url}'}}")


@pytest.mark.parametrize("console", ["", "console: {address: '127.0.0.1:1080'}"])
def test_staff_passkeys_cannot_be_required_without_a_console_at_which_they_work(read, console):
    message = "\n".join(errors(read, f"{MINIMAL}require_staff_passkeys: true\n{console}"))
    assert re.search(r"\b3\b.*require_staff_passkeys.*needs a console at which passkeys work.*public_url", message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "origins"),
    [
        ("address: Pay.example:443", ["https://pay.example"]),
        ("public_url: 'https://pay.example'", ["https://pay.example", "http://localhost:5080"]),
        (f"address: lb:443, {PAIR}", ["https://lb", "https://localhost:1", "https://localhost:2"]),
        ("replicas: [staff:1, {address: pay:1, audience: customers}]", ["https://pay:1", "https://staff:1"]),
        (
            "audience: customers, replicas: [{address: a:1, audience: everyone}, b:1]",
            ["https://b:1", "https://a:1"],
        ),
    ],
)
def test_the_origins_of_a_console_begin_with_the_one_for_customers(read, keys, origins):
    assert read(f"{MINIMAL}console: {{{keys}}}").console.origins == origins
