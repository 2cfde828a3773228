"""The documents work as written.

The code blocks of a page run in order, in a new cluster folder with free ports:

    console   each ``$`` line runs in bash and must succeed, unless it ends with ``# exits N``
    json      is the response to the last command of the console block before it, if that command shows no output
    session   the text after a prompt, or after a question of the menu, is typed into ``cluster shell``
    python    runs as a program, or with pytest if it defines a test; with a first line such as ``# test_pay.py``,
              it is only appended to that file
    yaml      is appended to cluster.yaml, if its first line is ``# cluster.yaml``
    js        is appended to the file in its first line, if that is a comment such as ``// pay.test.mjs``
    sh        needs another host, root or much time: only its ``cluster`` options and ``make`` targets are checked

Shell functions and the commands ``cd``, ``export`` and ``unset`` stay in effect for the rest of the page.
The API and the console run only for a page that mentions the default address of either.

Every line of output that a page shows must appear, in that order. Numbers and ids may differ, except amounts of
money, and ``...`` stands for any text. The same applies to the values in a response, which may also contain more
members and list items than the page shows.
"""

import re
import shutil
import subprocess
import sys
from functools import cache

import click
import pytest

from orchestrator.cli.main import cluster as cluster_command
from tests.support.guides import Reader, assert_shows, code_blocks, find_difference
from tests.support.running_cluster import (
    ROOT,
    RunningCluster,
    call,
    require_postgres,
)
from tests.support.tools import require_programs

PAGES = sorted(
    {*ROOT.glob("*.md"), *ROOT.glob("*/README.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/*/README.md")}
    | {*ROOT.glob("integrations/shops/*/README.md")}
)
PAGES = [page for page in PAGES if not page.parent.name.startswith(".")]
CI_PAGES = ROOT / "README.md", ROOT / "docs/how-to/closed-loop.md", ROOT / "docs/how-to/testing.md"
SEQUELS = {"closed-loop.md": ROOT / "tests/e2e/first_month.md"}
"""Commands that continue a page in its cluster, where the page itself uses the console."""


def pages_with(*languages, but=()):
    pages = [page for page in PAGES if any(language in languages for language, _ in code_blocks(page))]
    pages = [page for page in pages if page.name not in but]
    cases = [pytest.param(page, marks=pytest.mark.ci if page in CI_PAGES else ()) for page in pages]
    return pytest.mark.parametrize("page", cases, ids=lambda page: str(page.relative_to(ROOT)))


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(600)
# The pages that are left out have tests of their own.
@pages_with("console", "session", "python", but=("incident-response.md", "join.md", "postgresql.md"))
def test_the_examples_of_a_page_work_as_shown(page, tmp_path):
    commands = "".join(block for language, block in code_blocks(page) if language == "console")
    require_programs(*(name for name in ("grpcurl", "jq", "node", "psql") if re.search(rf"\b{name} ", commands)))
    (tmp_path / "payments").mkdir()
    (tmp_path / "payments/.venv").symlink_to(sys.prefix)
    if "--own-ledger" in commands:  # The bank's tutorial also uses these parts of a checkout.
        require_postgres()
        (tmp_path / "payments/integrations").symlink_to(ROOT / "integrations")
    is_web = re.search(r"localhost:(5443|5080)", page.read_text()) is not None
    with RunningCluster(tmp_path / "payments", is_web=is_web) as cluster:
        config = cluster.folder / "cluster.yaml"  # as a reader has it
        config.write_text(config.read_text().replace("allow_demo_passwords: true\n", ""))
        try:
            reader = Reader(cluster)
            reader.follow(page)
            if page.name in SEQUELS:
                reader.follow(SEQUELS[page.name])
        finally:
            for lock in tmp_path.rglob("state/supervisor.lock"):  # also of any cluster that the page has created
                call(lock.parents[1], "down")


@pytest.mark.slow
@pytest.mark.ci
def test_the_simulator_catches_the_students_edit_and_passes_once_it_is_undone(tmp_path):
    """The exercise edits a copy of the code. Each ``sh`` block must print the ``text`` block that follows it."""
    shutil.copytree(ROOT / "nodes", tmp_path / "nodes")
    for name in ("client", "orchestrator", "tests"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    blocks = code_blocks(ROOT / "docs/tutorials/student.md")
    exercise = [text for _, text in blocks[[language for language, _ in blocks].index("sh") :]]
    for script, shown in zip(exercise[::2], exercise[1::2], strict=True):
        done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert_shows(shown, done.stdout + done.stderr)
    edited = "nodes/core/coordinator.py"
    assert (tmp_path / edited).read_text() == (ROOT / edited).read_text()


@pages_with("sh")
def test_commands_that_cannot_run_here_exist_with_their_options(page):
    script = "".join(block for language, block in code_blocks(page) if language == "sh")
    for target in re.findall(r"^ *make ([a-z-]+)", script, re.MULTILINE):
        assert f"\n{target}:" in (ROOT / "Makefile").read_text()
    for line in re.findall(r"(?:/|sudo )cluster ([^;&|#\n]*)", script.replace("\\\n", "")):
        command, words = cluster_command, line.split()
        while isinstance(command, click.Group) and words and not words[0].startswith("-"):
            command = command.get_command(click.Context(command), words.pop(0))
            assert command, line
        options = {name for option in command.params for name in option.opts + option.secondary_opts}
        assert {word for word in words if word.startswith("-")} <= options, line


@cache
def list_anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", name).lower().replace(" ", "-") for name in headings}


def assert_exists(target, anchor):
    assert target.exists(), target
    assert not anchor or anchor in list_anchors(target)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_and_source_path_exists(page):
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", text):
        assert_exists(page.parent / path if path else page, anchor)
    for path in re.findall(
        r"`((?:client/interbank|nodes|orchestrator|tests|proto|docs|requirements)/[\w/.]*)`", text
    ):
        assert (ROOT / path).exists(), path


def test_every_page_that_a_message_or_a_comment_names_exists():
    files = [path for name in ("client", "nodes", "orchestrator", "proto") for path in (ROOT / name).rglob("*")]
    sources = [path for path in files if path.suffix in (".py", ".j2", ".proto", ".yaml", ".sql")]
    text = "\n".join(path.read_text() for path in (ROOT / "cluster.yaml", ROOT / "Makefile", *sources))
    for path, anchor in set(re.findall(r"\b(docs/[\w/-]+\.md)#?([\w-]*)", text)):
        assert_exists(ROOT / path, anchor)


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
