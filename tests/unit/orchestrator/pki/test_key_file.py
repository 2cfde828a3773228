"""The key file contains the secrets that cluster.yaml refers to."""

import json
import re

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.key_file import read_key_file

CONFIG = """
gateway: {database: 'postgresql://u@db/gateway?sslkey=/etc/db.key', password_file: gateway.secret}
api: {database: 'postgresql://u@db/api', password_file: api.secret}
staff_oidc: {issuer: 'https://id.example', client_id: a, client_secret_file: staff.secret, ca: staff.crt}
banks:
  HDFC:
    address: localhost:1001
    oidc: {issuer: 'https://id.example', client_id: b, client_secret_file: hdfc.secret}
    ledger: {url: 'https://ledger.example', ca: ledger-ca.crt, certificate: ledger.crt, key: ledger.secret}
"""


@pytest.mark.slow
def test_every_credential_is_either_saved_or_reported_as_omitted(run, tmp_path):
    names = set(re.findall(r"[\w-]+\.(?:secret|crt)", CONFIG))
    for name in names:
        (tmp_path / name).write_text(name)
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    config = load_config(tmp_path / "cluster.yaml")
    list(ensure_certificates(config))
    config.folder.ca_key.unlink()
    result = json.loads(run("keys", "save", "saved", "-o", "json").stdout)
    assert result["omitted"] == [str(config.folder.ca_key), "/etc/db.key"]
    assert names <= set(map(str, read_key_file(tmp_path / "saved")))
