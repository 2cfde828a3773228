"""Runs the code blocks of a documentation page, by the rules in the docstring of tests/e2e/test_docs.py."""

import json
import os
import re
import shlex
import subprocess
import sys
from uuid import uuid4

from tenacity import Retrying, wait_fixed

from nodes.common.waiting import Deadline, communicate
from tests.support.running_cluster import DEADLINE_S, environment, forked_command

VARIABLE = re.compile(
    r"(?P<amount>\d[\d,]*\.\d\d\b(?! s))|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|txn_[\w-]{27,}|\d+([,.]\d+)*"
    r"|[+-]\d\d:\d\d"
)


def code_blocks(page):
    """Return the language and the text of each block. Of those that are indented in a list, only ``sh`` counts."""
    return re.findall(r"^(?: +(?=```sh\n))?```(\w+)\n(.*?)^ *```", page.read_text(), re.DOTALL | re.MULTILINE)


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
            # A real installation has the default ports, for which parallel tests would compete.
            script = re.sub(r"cluster init (?=\S+ --name )", r"\g<0>--free-ports ", script)
            script = script.replace("cluster sandbox up", f"cluster sandbox up --owner-pid={os.getpid()}")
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
        # The shell asks for a password or a confirmation only on a terminal.
        block = re.sub(r"(?m)^(Password for \w+:|\S+ belongs to a |.* \[y/N\] ).*\n", "", block)
        prompt = re.compile(r"^(?:\w+>|(?:User|Your bank|Recipient|Amount)\b[^:\n]*:) (.*\n)", re.MULTILINE)
        typed, user = "".join(prompt.findall(block)), re.search(r"(?:login|User:) (\w+)", block)[1]
        # Unlike a person, a script must give its payments idempotency keys.
        typed = re.sub(r"(?m)^pay (?!.* id ).*", lambda line: f"{line[0]} id {uuid4()}", typed)
        lines = [f"--execute={line}" for line in typed.splitlines()]
        output = self.run("./cluster", "shell", "--keep-going", *lines, expect=None, password=f"{user}123")
        assert_shows(prompt.sub("", block), output)

    def python(self, block):
        if self.save(block):
            return
        program = self.cluster.folder / "test_example.py"
        program.write_text(self.cluster.with_own_ports(block))
        runner = ["-m", "pytest", "-q", "-p", "interbank.testing", "--interbank-cluster=./cluster"]
        self.run(sys.executable, *(runner if "def test_" in block else []), program)

    def save(self, block):
        """Append a block to the file that the comment in its first line names, and return whether it names one."""
        if name := re.match(r"(?://|#) ([\w.]+\.m?js|test_\w+\.py|cluster\.yaml)\n", block):
            with (self.cluster.folder / name[1]).open("a") as file:
                file.write(block)
        return bool(name)

    js = yaml = save
