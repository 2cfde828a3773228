"""Whoever steals the CA's key cannot impersonate other sites to a browser."""

import subprocess

import pytest

from nodes.security.private_keys import generate_key
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.authority import load_authority
from orchestrator.pki.certificates import ensure_certificates, next_start, sign_certificate
from orchestrator.pki.rotation import select_leaves
from orchestrator.pki.x509 import certificate_pem
from tests.support.tools import require_programs


@pytest.mark.parametrize("foreign", ["www.example.org", "192.0.2.1"])
def test_the_certificate_for_browsers_verifies_the_api_and_the_console_and_no_other_host(folder, run, foreign):
    require_programs("openssl")
    web = "api: {address: 'api.example.org:443'}\nconsole: {address: '192.0.2.7:5080'}\n"
    folder.config.write_text(folder.config.read_text() + web)
    config = load_config(folder.config)
    list(ensure_certificates(config))
    ca, trusted = load_authority(folder), folder.root / "browser-ca.crt"
    assert run("certs", "browser", folder=folder.root).code == 0

    def verify(pem):
        # A thief would also send the unconstrained certificate, as an intermediate.
        options = ["-purpose", "sslserver", "-CAfile", trusted, "-untrusted", folder.ca_certificate]
        return subprocess.run(["openssl", "verify", *options], input=pem, capture_output=True, check=False)

    assert [verify(folder.certificate(name).read_bytes()).returncode for name in ("api", "console")] == [0, 0]
    [api] = select_leaves(config, ["api"])
    forged = sign_certificate(api._replace(hosts=(foreign,)), ca, generate_key().public_key(), next_start(api) - 1)
    assert b"permitted subtree violation" in verify(certificate_pem(forged)).stderr
