"""The documents work as written.

The code blocks of a page run in order, in a new cluster folder with free ports:

    console   each ``$`` line runs in bash and must succeed, unless it ends with ``# exits N``
    json      is the response to the last command of the console block before it, if that command shows no output
    session   the lines after a prompt are typed into ``cluster shell``
    python    runs as a program, or with pytest if it defines a test
    yaml      is appended to cluster.yaml, if its first line is ``# cluster.yaml``
    js        is saved under the name in its first line, if that is a comment such as ``// pay.test.mjs``
    sh        needs another host, root or much time: only its ``cluster`` options and ``make`` targets are checked

Shell functions and the commands ``cd``, ``export`` and ``unset`` stay in effect for the rest of the page.
The API and the console run only for a page that mentions the default address of either.

Every line of output that a page shows must appear, in that order. Numbers and ids may differ, except amounts of
money, and ``...`` stands for any text. The same applies to the values in a response, which may also contain more
members and list items than the page shows.
"""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest
from tenacity import Retrying, wait_fixed

from orchestrator.cli.main import cluster as cluster_command
from orchestrator.waiting import Deadline, communicate
from tests.support.running_cluster import (
    DEADLINE_S,
    RunningCluster,
    call,
    environment,
    forked_command,
    require_postgres,
)
from tests.support.tools import require_programs

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    {*ROOT.glob("*.md"), *ROOT.glob("*/README.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/*/README.md")}
    | {*ROOT.glob("integrations/*/README.md")}
)
PAGES = [page for page in PAGES if not page.parent.name.startswith(".")]
VARIABLE = re.compile(
    r"(?P<amount>\d[\d,]*\.\d\d\b(?! s))|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|txn_[\w-]{27,}|\d+([,.]\d+)*"
)


def code_blocks(page):
    """Return the language and the text of each block. Of those that are indented in a list, only ``sh`` counts."""
    return re.findall(r"^(?: +(?=```sh\n))?```(\w+)\n(.*?)^ *```", page.read_text(), re.DOTALL | re.MULTILINE)


def pages_with(*languages, but=()):
    pages = [page for page in PAGES if any(language in languages for language, _ in code_blocks(page))]
    pages = [page for page in pages if page.name not in but]
    cases = [pytest.param(page, marks=pytest.mark.ci if page == ROOT / "README.md" else ()) for page in pages]
    return pytest.mark.parametrize("page", cases, ids=lambda page: str(page.relative_to(ROOT)))


def normalize(line):
    return " ".join(VARIABLE.sub(lambda match: match["amount"] or "N", line).split())


def shows(shown, actual):
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in shown.split("...")), actual) is not None


def assert_shows(expected, output):
    remaining = map(normalize, output.splitlines())
    for line in filter(None, map(normalize, expected.splitlines())):
        assert line == "..." or any(shows(line, actual) for actual in remaining), f"{line}\n\n{output}"


def find_difference(shown, actual, path="response"):
    """Return where a JSON value that a page shows differs from the actual one, or None if it does not."""
    if isinstance(shown, dict) and isinstance(actual, dict):
        differences = (
            find_difference(value, actual[name], f"{path}.{name}") if name in actual else f"{path}.{name}"
            for name, value in shown.items()
        )
        return next(filter(None, differences), None)
    if isinstance(shown, list) and shown and isinstance(actual, list):
        remaining = iter(actual)
        is_same = all(any(not find_difference(item, other, path) for other in remaining) for item in shown)
    elif isinstance(shown, str) and isinstance(actual, str) and not path.endswith("_minor"):
        is_same = shows(normalize(shown), normalize(actual))
    else:
        is_same = shown == actual
    return None if is_same else path


class Reader:
    """Follows one page in a cluster folder, where ``./cluster`` is the code under test."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.functions = ""  # of the shell, with its directory and environment, for later blocks too
        self.response = None  # the output of the last command, if the page has not shown it yet
        launcher = cluster.folder / "cluster"
        launcher.write_text(f'#!/bin/sh\nexec {shlex.join(forked_command())} "$@"\n')
        launcher.chmod(0o700)

    def run(self, *command, expect=0, stdin="", password=""):
        # Background jobs keep a pipe open, so the output goes to a file.
        with (self.cluster.folder.parent / "output").open("w+") as output:
            with subprocess.Popen(
                command, cwd=self.cluster.folder, env=environment(password), text=True,
                stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT,
            ) as process:  # fmt: skip
                try:
                    process.stdin.write(stdin)
                    communicate(process, DEADLINE_S)
                finally:
                    process.kill()
            status = process.returncode
            output.seek(0)
            text = output.read()
        assert expect in (None, status), f"{command} exited with {status}:\n{text}"
        return text

    def console(self, block):
        definitions = self.functions  # of functions and variables, for the later commands of the block
        for command, expected in re.findall(r"^\$ (.*(?:\n    .*)*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE):
            status = re.search(r"# exits (\d+)", command)
            script = definitions + self.cluster.with_own_ports(command)
            is_lasting = re.match(r"\w+\(\) |cd \S+$|(export|unset) ", command)
            if is_lasting or re.match(r"\w+=\$\(", command):
                definitions = f"{script}\n"
            if is_lasting:
                self.functions += f"{self.cluster.with_own_ports(command)}\n"
            # The gateway checks the ledgers a moment after its start, which is sooner than a reader can type.
            deadline = Deadline(None if re.fullmatch(r"\S*cluster status", command) else 0)
            for attempt in Retrying(
                stop=lambda _, end=deadline: end.has_expired(), wait=wait_fixed(0.2), reraise=True
            ):
                with attempt:
                    output = self.run(
                        "bash", "-o", "pipefail", "-c", script, expect=int(status[1]) if status else 0
                    )
                    assert_shows(expected, output)
            self.response = None if expected.strip() else output

    def follow(self, page):
        for language, block in code_blocks(page):
            if language in ("console", "json", "session", "python", "js", "yaml"):
                getattr(self, language)(block)
            if language != "console":
                self.response = None

    def json(self, block):
        shown = json.loads(block)
        if self.response is not None:
            assert not (place := find_difference(shown, json.loads(self.response))), f"{place}\n\n{self.response}"

    def session(self, block):
        prompt = re.compile(r"^\w+> (.*\n)", re.MULTILINE)
        typed, user = "".join(prompt.findall(block)), re.search(r"login (\w+)", block)[1]
        output = self.run("./cluster", "shell", "--keep-going", expect=None, stdin=typed, password=f"{user}123")
        assert_shows(prompt.sub("", block), output)

    def python(self, block):
        program = self.cluster.folder / "test_example.py"
        program.write_text(self.cluster.with_own_ports(block))
        runner = ["-m", "pytest", "-q", "-p", "interbank.testing", "--interbank-cluster=./cluster"]
        runner += ["--interbank-web"] if "api_url" in block else []
        self.run(sys.executable, *(runner if "def test_" in block else []), program)

    def js(self, block):
        if name := re.match(r"// ([\w.]+)\n", block):
            (self.cluster.folder / name[1]).write_text(block)

    def yaml(self, block):
        if block.startswith("# cluster.yaml\n"):
            with (self.cluster.folder / "cluster.yaml").open("a") as config:
                config.write(block)


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(300)
# The pages that are left out have tests of their own.
@pages_with("console", "session", "python", but=("incident-response.md", "postgresql.md"))
def test_the_examples_of_a_page_work_as_shown(page, tmp_path):
    commands = "".join(block for language, block in code_blocks(page) if language == "console")
    require_programs(*(name for name in ("grpcurl", "jq", "node", "psql") if re.search(rf"\b{name} ", commands)))
    (tmp_path / "payments").mkdir()
    (tmp_path / "payments/.venv").symlink_to(sys.prefix)
    if "--own-ledger" in commands:  # The bank's tutorial also uses these parts of a checkout.
        require_postgres()
        (tmp_path / "payments/connectors").symlink_to(ROOT / "connectors")
    is_web = re.search(r"localhost:(5443|5080)", page.read_text()) is not None
    with RunningCluster(tmp_path / "payments", is_web=is_web) as cluster:
        config = cluster.folder / "cluster.yaml"  # as a reader has it
        config.write_text(config.read_text().replace("allow_demo_passwords: true\n", ""))
        try:
            Reader(cluster).follow(page)
        finally:
            for lock in tmp_path.rglob("state/supervisor.lock"):  # also of any cluster that the page has created
                call(lock.parents[1], "down")


@pages_with("sh")
def test_commands_that_cannot_run_here_exist_with_their_options(page):
    script = "".join(block for language, block in code_blocks(page) if language == "sh")
    for target in re.findall(r"^ *make ([a-z-]+)", script, re.MULTILINE):
        assert f"\n{target}:" in (ROOT / "Makefile").read_text()
    for line in re.findall(r"/cluster ([^;&|#\n]*)", script):
        command, words = cluster_command, line.split()
        while isinstance(command, click.Group) and words and not words[0].startswith("-"):
            command = command.get_command(click.Context(command), words.pop(0))
            assert command, line
        options = {name for option in command.params for name in option.opts + option.secondary_opts}
        assert {word for word in words if word.startswith("-")} <= options, line


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_and_source_path_exists(page):
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", text):
        target = page.parent / path if path else page
        assert target.exists(), path
        if anchor:
            headings = re.findall(r"^#+ (.*)", target.read_text(), re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", name).lower().replace(" ", "-") for name in headings]
    for path in re.findall(
        r"`((?:client/interbank|nodes|orchestrator|tests|proto|docs|requirements)/[\w/.]*)`", text
    ):
        assert (ROOT / path).exists(), path


def test_the_index_lists_every_guide():
    index = ROOT / "docs/README.md"
    pages = set(ROOT.glob("docs/**/*.md")) - set(ROOT.glob("docs/decisions/0*")) - {index}
    guides = {str(page.relative_to(index.parent)) for page in pages}
    assert guides <= set(re.findall(r"\]\(([^)#]+)", index.read_text()))


@pytest.mark.parametrize(
    ("shown", "place"),
    [
        ({"id": "txn_...", "amount_minor": "250", "items": [{"n": 2}]}, None),
        ({"amount_minor": "251"}, "response.amount_minor"),
        ({"id": "req_..."}, "response.id"),
        ({"status": None}, "response.status"),
        ({"items": [{"n": 2}, {"n": 1}]}, "response.items"),
        ({"items": []}, "response.items"),
    ],
)
def test_a_response_that_differs_from_the_page_is_noticed(shown, place):
    assert find_difference(shown, {"id": "txn_A1", "amount_minor": "250", "items": [{"n": 1}, {"n": 2}]}) == place
