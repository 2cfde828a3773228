"""The conformance kit passes a correct ledger, and each of its cases finds the mistakes that it is for."""

import json
import ssl
import threading
from contextlib import closing
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from interbank.connector import CLEARING, Transfer
from interbank.http_connector import BODY_MAX, HttpConnector
from nodes.common.errors import CommandError, ConfigError
from orchestrator.cli.testing.conform import conform
from orchestrator.lab.conform.report import summarize
from orchestrator.lab.conform.run import CASES, run_cases
from orchestrator.lab.conform.settings import HINTS, Accounts, Commands, create_folder
from orchestrator.lab.conform.target import Endpoint
from orchestrator.lab.examples.plain_ledger import SCHEMA
from tests.support.faulty_ledgers import (
    ACCOUNTS,
    FAULTS,
    BooksReleasesTwice,
    Correct,
    FollowsTheRecipe,
    ForgetsRefusals,
)
from tests.support.served_connector import files_of, serving

pytestmark = pytest.mark.slow

IN_MEMORY = [each.name for each in CASES if each.name not in ("client-certificate", "large-body", "cluster")]


def run(target, *names):
    return [each for each in run_cases(target, names) if each.case.name in names]


@pytest.fixture
def folder(tmp_path):
    create_folder(tmp_path)
    return tmp_path


def command(folder, ledger, *arguments, **commands):
    if isinstance(ledger, str):
        ledger = {"url": ledger, "ca": "ca.crt", "certificate": "node.crt", "key": "node.key"}
    settings = {"ledger": ledger, "currency": "INR", "accounts": dict(ACCOUNTS), "commands": commands}
    (folder / "conform.yaml").write_text(json.dumps(settings))
    arguments = [str(folder), "--junit", str(folder / "results.xml"), *arguments]
    return CliRunner().invoke(conform, arguments, standalone_mode=False, catch_exceptions=False)


def test_a_correct_ledger_passes_every_case_and_again_on_the_same_books():
    target = Correct().target()
    for _ in range(2):
        assert {each.case.name: each.failure for each in run(target, *IN_MEMORY)} == dict.fromkeys(IN_MEMORY)


def test_a_connector_that_follows_the_guides_recipe_for_an_api_passes_every_case():
    results = run(FollowsTheRecipe().target(), *IN_MEMORY)
    assert {result.case.name: result.failure for result in results} == dict.fromkeys(IN_MEMORY)


def test_every_case_has_a_faulty_ledger():
    assert sorted(FAULTS) == sorted(IN_MEMORY)  # the other three have theirs below


@pytest.mark.parametrize(
    ("name", "faulty"),
    [pytest.param(name, each, id=f"{name}-{each.__name__}") for name in FAULTS for each in FAULTS[name]],
)
def test_a_case_fails_on_the_ledger_that_was_made_for_it(name, faulty, monkeypatch):
    if faulty.raises:
        monkeypatch.setattr("nodes.common.waiting.TIMEOUT_S", 0.3)
    [result] = run(faulty().target(), name)
    assert result.outcome == "failed"
    assert ("the call failed" in result.failure.problem) == faulty.raises, result.failure.got


@pytest.mark.parametrize(("limit", "outcome"), [(BODY_MAX, "passed"), (BODY_MAX - 1, "FAILED")])
def test_a_server_must_accept_the_largest_body(folder, monkeypatch, limit, outcome):
    monkeypatch.setattr("interbank.connector_server.BODY_MAX", limit)
    with serving(Correct(), folder) as (_, url):
        assert f"{outcome}   large-body" in command(folder, url, "--only", "large-body").stdout


def test_a_connector_without_a_timeout_of_its_own_may_outlast_the_nodes_during_a_pause(folder):
    ledger = Correct()
    ledger.reach = ledger.running.wait
    with (
        serving(ledger, folder) as (_, url),
        closing(HttpConnector(url, *files_of(folder, "node"), timeout_s=0.3)) as connector,
    ):
        [result] = run(ledger.target(connectors=[connector], pause_s=0.4), "paused-ledger")
    assert result.failure is None


def test_the_ledger_is_resumed_after_a_failure():
    ledger = FAULTS["paused-ledger"][0]()
    [result] = run(ledger.target(), "paused-ledger")
    assert (result.outcome, ledger.running.is_set()) == ("failed", True)


def test_incomplete_settings_are_told_what_to_add_and_a_skipped_case_is_shown(folder):
    with serving(Correct(), folder) as (_, url):
        only = "--only=paused-ledger", "--only=closing-account", "--only=held-funds"
        done = command(folder, url, *only, restart="true")
        assert done.return_value == 9
        assert (
            "NOT RUN  paused-ledger\n    problem:     this case needs `commands.pause` and `commands.resume`"
            in done.stdout
        )
        assert "commands.close: a shell command that closes the empty account $ACCOUNT" in done.stdout
        settings = json.loads((file := folder / "conform.yaml").read_text())
        file.write_text(json.dumps(settings | {"not_applicable": ["held-funds"]}))
        output = CliRunner().invoke(conform, [str(folder), *only], standalone_mode=False).output
    assert "skipped  held-funds" in output
    assert "1 skipped as not applicable" in output
    file.write_text(json.dumps(settings | {"not_applicable": ["kills"]}))
    with pytest.raises(ConfigError, match=r"not_applicable.*'foreign-account'"):
        conform.main([str(folder)], standalone_mode=False)


def test_the_summary_names_the_cases_that_were_skipped():
    target = Correct().target(not_applicable=["unlinking-account"])
    assert "unlinking-account" in summarize(run(target, "funds", "unlinking-account"))


def test_every_optional_setting_has_a_hint():
    accounts = [f"accounts.{name}" for name, field in Accounts.model_fields.items() if not field.is_required()]
    assert sorted(HINTS) == sorted([*accounts, *(f"commands.{name}" for name in Commands.model_fields)])


@pytest.mark.parametrize(("mode", "outcome"), [(ssl.CERT_REQUIRED, "passed"), (ssl.CERT_OPTIONAL, "FAILED")])
def test_a_server_must_require_a_certificate(folder, mode, outcome):
    with serving(Correct(), folder) as (server, url):
        server.context.verify_mode = mode
        assert f"{outcome}   client-certificate" in command(folder, url, "--only", "client-certificate").stdout


@pytest.mark.cluster
@pytest.mark.exhaustive
def test_the_cluster_finds_a_mistake_that_only_a_nodes_transfers_show(folder):
    with serving(ledger := BooksReleasesTwice(), folder) as (_, url):
        [result] = run(ledger.target(endpoint=Endpoint(url, *map(str, files_of(folder, "node")))), "cluster")
    assert (result.outcome, result.failure.problem) == ("failed", "the balances do not match the answers")


def test_a_failure_names_the_rule_the_call_the_answer_and_the_usual_cause(folder):
    with serving(ForgetsRefusals(), folder) as (_, url):
        done = command(folder, url, "--only", "refusal-is-final", "--only", "funds")
    assert done.return_value == 1
    assert "move money" in done.stderr
    failure = ElementTree.parse(folder / "results.xml").find(".//testcase[@name='refusal-is-final']/failure")
    for text in (done.stdout, failure.text):
        for part in ("(rule 2)", "100 INR from 'alice' to '@suspense'", "first insufficient_funds, then applied"):
            assert part in text
        assert "usual cause: Only applied transfers are stored" in text


def test_a_case_that_cannot_run_is_not_a_pass(folder):
    with serving(Correct(), folder) as (_, url):
        only = [f"--only={name}" for name in ("funds", "frozen-account", "other-business", "kills")]
        done = command(folder, url, *only, withdraw="false", restart="true")
    assert done.return_value == 9
    for part in (
        "needs `commands.freeze`",
        "`commands.withdraw` failed",
        "no call failed",
        "1 passed, 0 failed",
    ):
        assert part in done.output
    suite = ElementTree.parse(folder / "results.xml").find("testsuite")
    assert len(suite.findall("testcase/error")) == int(suite.get("errors")) == len(CASES) - 1


def test_the_results_are_also_available_as_json(folder):
    with serving(Correct(), folder) as (_, url):
        cases = json.loads(command(folder, url, "--only=accounts", "-o", "json").stdout)["cases"]
    assert [(each["case"], each["outcome"]) for each in cases[:2]] == [
        ("accounts", "passed"),
        ("transfer", "not run"),
    ]


def test_a_connector_that_hangs_ends_the_run(folder):
    ledger, released = Correct(), threading.Event()
    ledger.transfer = lambda _: released.wait() and []
    with (
        serving(ledger, folder) as (_, url),
        closing(HttpConnector(url, *files_of(folder, "node"), timeout_s=0.3)) as connector,
    ):
        results = list(run_cases(ledger.target(connectors=[connector])))
        released.set()
    assert [each.failure.problem for each in results if each.outcome == "failed"] == [
        "the call did not return"
    ] * 3
    assert "timed out while waiting" in results[-1].failure.problem


def test_a_ledger_that_a_node_uses_is_left_alone(folder):
    ledger = Correct()
    ledger.balances["dave"] = 0
    reference = "01890a5d-ac96-774b-bcce-b302099a8057 eve 1 end 3f9c2a7be410"
    ledger.transfer([Transfer("a" * 32, CLEARING, "dave", 5, "INR", reference)])
    with serving(ledger, folder) as (_, url), pytest.raises(CommandError, match="a node has used this ledger"):
        command(folder, url)
    assert len(ledger.answered) == 1


@pytest.mark.cluster
def test_a_python_connector_runs_in_two_processes_so_that_its_memory_is_found_out(folder):
    (folder / "mine.py").write_text(
        "from tests.support.memory_ledger import MemoryLedger\n"
        "def make(currency):\n    print('loading')\n    return MemoryLedger(currency, alice=0, bob=0)\n"
    )
    (folder / "tests").symlink_to(Path(__file__).parents[4])
    done = command(
        folder, {"connector": "mine:make", "options": {"currency": "INR"}}, "--only=accounts", "--only=transfer"
    )
    assert "passed   accounts\nFAILED   transfer" in done.stdout
    with pytest.raises(CommandError, match=r"cannot load the connector mine:make: TypeError: .*currency"):
        command(folder, {"connector": "mine:make"})


def test_the_settings_that_init_writes_are_valid_and_each_mistake_in_them_has_its_line(folder):
    with pytest.raises(CommandError, match=r"no case was run.*localhost:8443"):
        conform.main([str(folder)], standalone_mode=False)
    file = folder / "conform.yaml"
    file.write_text(file.read_text().replace("second: bob", "second: Bob!").replace("commands:", "comands:"))
    with pytest.raises(ConfigError, match=r"yaml:17: accounts.second: 'Bob!' is not.*\n.*comands: is not a known"):
        conform.main([str(folder)], standalone_mode=False)
    with pytest.raises(CommandError, match="exists"):
        conform.main(["--init", str(folder)], standalone_mode=False)


def test_the_guide_lists_every_case():
    guide = (Path(__file__).parents[5] / "docs/how-to/own-ledger.md").read_text()
    section = guide.partition("### Test cases")[2].partition("\n#")[0]
    assert [case.name for case in CASES if f"`{case.name}`" not in section] == []


def test_the_guide_shows_the_examples_real_schema():
    guide = (Path(__file__).parents[5] / "docs/how-to/own-ledger.md").read_text()
    assert [line for line in SCHEMA.splitlines() if not line.startswith("--") and line not in guide] == []
