"""``make fuzz-http``: schemathesis against the HTTP API of a new cluster, logged in, over mutual TLS.

It repeats its passes with new seeds until the API has logged enough requests. Then the ledgers must add up.
"""

import ssl
import subprocess
import tempfile
from itertools import count, cycle
from pathlib import Path

import click
import httpx

from orchestrator.config.paths import ClusterFolder
from tests.support.running_cluster import ROOT, RunningCluster, environment

_REQUESTS_PER_EXAMPLE = 200
"""Roughly, over all passes and operations."""
_WITH_SESSION = "--exclude-tag Sessions --exclude-operation-id stream_events --exclude-operation-id create_api_key"
_PASSES = (
    ("alice", _WITH_SESSION),
    ("bob", f"{_WITH_SESSION} --phases examples,fuzzing"),  # the payee in the examples
    ("eve", f"{_WITH_SESSION} --phases examples,fuzzing"),
    ("charlie", "--include-tag Sessions --include-operation-id create_api_key"),  # these end sessions or logins
)
"""A user and options. The stream of events never ends, so schemathesis cannot check it."""


@click.command(context_settings={"show_default": True})
@click.option("--requests", type=click.IntRange(1), default=10_000, help="The least number of requests.")
@click.option("--seed", default=0)
@click.option("--program", default=str(ROOT / ".venv-schemathesis/bin/schemathesis"))
def main(requests: int, seed: int, program: str) -> None:
    """Exit with 1 if schemathesis or the audit finds anything."""
    with tempfile.TemporaryDirectory() as scratch, RunningCluster(Path(scratch), is_web=True) as cluster:
        cluster.run("up")
        folder = ClusterFolder(cluster.folder)
        ca, certificate, key = folder.ca_certificate, folder.certificate("shell"), folder.key("shell")
        tls = ssl.create_default_context(cafile=ca)
        tls.load_cert_chain(certificate, key)
        command = [program, "--config-file", Path(__file__).with_name("schemathesis.toml"), "run"]
        command += [f"{cluster.api_url}/openapi.json", "--tls-verify", ca]
        command += ["--request-cert", certificate, "--request-cert-key", key]
        command += ["--max-examples", str(max(1, requests // _REQUESTS_PER_EXAMPLE))]
        for number, (user, options) in zip(count(1), cycle(_PASSES)):
            credentials = {"user": user, "password": f"{user}123"}
            session = httpx.post(f"{cluster.api_url}/v1/sessions", json=credentials, verify=tls, trust_env=False)
            header = f"Authorization: Bearer {session.raise_for_status().json()['token']}"
            run = [*command, "--seed", str(seed + number), "--header", header, *options.split()]
            if subprocess.run(run, cwd=scratch, env=environment(NO_PROXY="*"), check=False).returncode:
                raise click.ClickException(f"schemathesis has findings as {user}")
            sent = sum(log.read_text().count('"/v1/') for log in cluster.folder.glob("logs/api*"))
            if sent >= requests and number >= len(_PASSES):
                break
        click.echo(f"{cluster.run('audit').stdout}No findings in {sent:,} requests.")


if __name__ == "__main__":
    main()
