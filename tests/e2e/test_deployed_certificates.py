"""Renewal and revocation in a deployment: the command lines of a systemd export, whose files are never updated.

The tests depend on their order.
"""

import json
import re
import shlex
import shutil
import socket
import subprocess
import sys
from base64 import b64encode
from contextlib import suppress
from itertools import permutations

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response

from interbank.names import Identity, PeerKind
from interbank.tls import TlsFiles, load_tls
from nodes.security.proofs import PROOF_HEADER, call_statement, prove
from nodes.web.base.cookies import Cookie, write_cookie
from orchestrator.admin.certificates.client import CallFailed, CertificateClient
from orchestrator.admin.certificates.renewal import ask_processes
from orchestrator.admin.client import load_operator_tls
from orchestrator.pki import certificates
from tests.support.deployed import Deployed
from tests.support.running_cluster import DEADLINE_S, call, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PROCESSES = ("gateway", "HDFC", "ICICI", "api", "console")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Deployed(tmp_path_factory.mktemp("deployed"))
    try:
        cluster.start(*PROCESSES)
        cluster.run("apply", "--add-only")
        yield cluster
    finally:
        cluster.stop(*cluster.children)


@pytest.mark.ci
def test_the_timer_renews_what_expires_with_keys_that_the_folder_never_sees(cluster):
    assert "ICICI keeps its own key" in cluster.exported.stderr
    assert not list(cluster.folder.rglob("ICICI.key"))
    before = cluster.serials()
    unit = (cluster.folder / "systemd/interbank-renewal.service").read_text()
    command = shlex.split(re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1])
    subprocess.run(command, env=environment(), cwd="/", check=True, timeout=DEADLINE_S)
    renewed = cluster.serials()
    assert [name for name in PROCESSES if renewed[name] == before[name]] == ["ICICI"]
    cluster.stop("HDFC")
    cluster.start("HDFC")
    assert cluster.serials() == renewed
    cluster.assert_pays()


@pytest.mark.ci
@pytest.mark.parametrize("name", ["gateway", "HDFC", "api", "console"])
def test_only_the_operator_may_ask_for_a_request(cluster, name):
    config, folder = cluster.config, cluster.config.folder
    [member] = [each for each in config.members + config.web_members if each.name == name]
    [leaf] = [each for each in certificates.list_leaves(config) if each.name == name]
    for caller, kind in (("console", PeerKind.CLIENT), ("HDFC", PeerKind.BANK)):
        tls = load_tls(TlsFiles(folder.ca_certificate, folder.certificate(caller), folder.key(caller)), kind=kind)
        with pytest.raises(CallFailed, match=r"(may not|only the operator may) call CreateSigningRequest"):
            CertificateClient(config, member, leaf.identity, tls).create_signing_request()


@pytest.mark.ci
def test_the_operators_signature_for_one_call_is_not_valid_for_another(cluster):
    console = Identity(cluster.config.name, PeerKind.CLIENT, "console")
    proof = prove(load_operator_tls(cluster.config.folder), call_statement("GetCertificate", console))
    headers = {PROOF_HEADER: b64encode(proof.SerializeToString()).decode()}
    with httpx.Client(
        base_url=f"{cluster.console_url}/certificates/", headers=headers, trust_env=False, timeout=DEADLINE_S
    ) as http:
        assert [http.post(each).status_code for each in ("GetCertificate", "CreateSigningRequest")] == [200, 403]


@pytest.mark.ci
def test_a_revocation_reaches_a_gateway_and_a_bank_that_were_down(cluster):
    shutil.copytree(cluster.folder / "certs", cluster.root / "backup")
    cluster.stop("gateway", "HDFC")
    done = json.loads(cluster.run("certs", "revoke", "till", "-o", "json").stdout)
    assert (done["confirmed"], done["unreachable"]) == (["ICICI", "api", "console"], ["gateway", "HDFC"])
    cluster.start("gateway", "HDFC")
    wait_until(
        lambda: cluster.revoked_at("gateway") == cluster.revoked_at("HDFC") == {"ICICI", "till"},
        "the list spreads",
    )


@pytest.mark.ci
def test_a_restored_folder_withdraws_nothing_and_fails_if_a_reachable_node_does_not_confirm(cluster):
    shutil.rmtree(cluster.folder / "certs")
    shutil.copytree(cluster.root / "backup", cluster.folder / "certs")
    cluster.stop("console")
    with socket.create_server(("localhost", int(cluster.ports["5080"]))) as impostor:
        command = cluster.begin("certs", "revoke", "shop", stderr=subprocess.PIPE)
        impostor.settimeout(0.1)
        while command.poll() is None:
            with suppress(TimeoutError):
                impostor.accept()[0].close()
    _, errors = command.communicate()
    assert command.returncode == 1
    assert "console has not confirmed the revocation list" in errors
    assert "confirmed by gateway, HDFC, ICICI, api" in errors
    assert cluster.revoked_at("gateway") == {"ICICI", "till", "shop"}
    assert "till" in cluster.config.folder.revoked.read_text()


@pytest.mark.ci
def test_an_operators_folder_lists_certificates_and_with_the_authoritys_key_replaces_them(cluster):
    cluster.start(*{"console"} - cluster.children.keys())  # an earlier test stops it
    elsewhere, before = cluster.root / "operator", cluster.serials()
    cluster.run("export", "operator", str(elsewhere))
    rows = json.loads(call(elsewhere, "certs", "ls", "-o", "json").stdout)["certificates"]
    assert {row["name"]: row["problem"] for row in rows} == dict.fromkeys(["ca", "operator", *PROCESSES], "")
    for command in ("revoke kiosk", "rotate"):
        assert "`cluster export operator --with-ca-key`" in call(elsewhere, "certs", *command.split()).stderr
    assert "kiosk" not in (elsewhere / "certs/ca/revoked.json").read_text()
    cluster.run("export", "operator", str(elsewhere), "--with-ca-key")
    done = call(elsewhere, "certs", "rotate", "gateway", "ICICI", "api", "--revoke")
    assert "confirmed by gateway, HDFC, ICICI, api, console" in done.stderr
    assert [name for name, serial in cluster.serials().items() if serial == before[name]] == ["HDFC", "console"]
    assert {path.name for path in elsewhere.rglob("*.key")} == {"ca.key", "operator.key", "backup.key"}
    cluster.run("certs", "rotate")
    assert "gateway" in cluster.config.folder.revoked.read_text()
    cluster.assert_pays()


@pytest.mark.ci
def test_a_revoked_bank_is_not_renewed_even_if_it_denies_the_revocation(cluster):
    config, folder = cluster.config, cluster.config.folder
    hdfc = Identity(config.name, PeerKind.BANK, "HDFC")
    cluster.stop("gateway", "HDFC")
    cluster.run("certs", "revoke", "HDFC")
    cluster.start("HDFC")
    before, [member] = cluster.serials()["HDFC"], config.members_of("HDFC")
    client = CertificateClient(config, member, hdfc, load_operator_tls(folder))
    assert not any(hdfc in each.revoked for each in ask_processes(config)[1].lists), "it has missed the list"
    with pytest.raises(CallFailed, match="bank/HDFC was revoked"):
        client.create_signing_request()
    failed = cluster.run("certs", "rotate", "HDFC", expect=1)
    assert (
        "it was revoked, so it cannot request a new certificate; run `cluster export systemd` again"
        in failed.stderr
    )
    assert cluster.serials()["HDFC"] == before
    cluster.run("export", "systemd", "--python", sys.executable)
    shutil.copytree(cluster.folder / "systemd/hdfc/files", cluster.root / "hdfc", dirs_exist_ok=True)
    cluster.start("gateway")
    cluster.assert_pays()


@pytest.fixture
def replicated(tmp_path):
    cluster = Deployed(tmp_path, has_two_consoles=True)
    try:
        cluster.start("gateway", "HDFC", "ICICI", "console-1", "console-2")
        cluster.run("apply", "--add-only")
        yield cluster
    finally:
        cluster.stop(*cluster.children)


def test_a_console_session_alternates_between_replicas_across_a_rotation_and_ends_with_a_revocation(replicated):
    folder = replicated.config.folder
    urls = [f"http://{each.address}" for each in replicated.config.console.replicas]

    def request(method, url, cookie="", **form):
        headers = {"cookie": cookie}
        return httpx.request(method, url, data=form, headers=headers, trust_env=False, timeout=DEADLINE_S)

    def cookie_of(response):
        return response.headers["set-cookie"].partition(";")[0]

    def log_in(url):
        return cookie_of(request("POST", f"{url}/login", user="alice", password="alice123"))

    def statuses(cookie):
        return [request("GET", f"{url}/security", cookie).status_code for url in urls]

    def steal_key():
        files = TlsFiles(folder.ca_certificate, folder.certificate("console"), folder.key("console"))
        return load_tls(files, kind=PeerKind.CLIENT)

    def sign_again(cookie, tls):
        token, csrf_token, deadline, _ = cookie.partition("=")[2].rsplit(".", 3)
        content, response = Cookie(token, csrf_token, int(deadline)), Response()
        write_cookie(Request({"type": "http", "path": "/", "headers": []}), response, tls, content, "/")
        return cookie_of(response)

    older, stolen, before = log_in(urls[0]), steal_key(), replicated.serials()
    assert statuses(older) == [200, 200]
    replicated.run("certs", "rotate", "console")
    after = replicated.serials()
    assert len({before["console-1"], after["console-1"], after["console-2"]}) == 3
    cookies = [older, *map(log_in, urls)]
    for cookie in cookies:
        for shown_by, sent_to in permutations(urls):
            page = request("GET", f"{shown_by}/security", cookie).text
            csrf_token = re.search(r'name="csrf_token" value="(\w+)"', page)[1]
            # The form is accepted, and the gateway finds no such session to end.
            ended = request("POST", f"{sent_to}/security/sessions/{'0' * 32}/end", cookie, csrf_token=csrf_token)
            assert ended.status_code == 404
    assert statuses(sign_again(older, stolen)) == [200, 200]

    replicated.run("certs", "rotate", "console", "--revoke")
    assert [statuses(cookie) for cookie in cookies] == [[401, 401]] * 3
    assert statuses(sign_again(older, steal_key())) == [401, 401], "the gateway has ended the session too"
    newer = log_in(urls[1])
    assert (statuses(newer), statuses(sign_again(newer, stolen))) == ([200, 200], [401, 401])
