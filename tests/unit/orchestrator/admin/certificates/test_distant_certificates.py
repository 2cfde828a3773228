"""Revocation and renewal in a deployment whose processes are fakes."""

import json
from unittest.mock import Mock

import pytest

from orchestrator.admin.certificates import renewal as certificates
from orchestrator.admin.certificates.client import CallFailed, Unreachable
from orchestrator.config.cluster_yaml import load_config
from tests.support.running_cluster import RunningCluster
from tests.support.safeguards import decline_safeguards


@pytest.fixture
def processes(run, tmp_path, monkeypatch):
    """Return the fake `CertificateClient` of each process, by name."""
    RunningCluster(tmp_path, has_sbi=False)
    decline_safeguards(tmp_path / "cluster.yaml")
    assert run("export", "systemd").code == 0
    folder = load_config(tmp_path / "cluster.yaml").folder
    fakes = {name: Mock() for name in ("gateway", "HDFC", "ICICI")}
    for name, fake in fakes.items():
        pem = folder.certificate(name).read_bytes()
        fake.get_certificate.return_value = Mock(certificate=pem, revocation_lists=[])
    monkeypatch.setattr(certificates, "CertificateClient", lambda _, member, *__: fakes[member.name])
    return fakes


@pytest.mark.parametrize(
    ("errors", "confirmed"),
    [
        ({"HDFC": CallFailed, "ICICI": Unreachable}, ["gateway"]),
        ({"ICICI": CallFailed}, None),
        ({"gateway": Unreachable, "ICICI": Unreachable}, None),
    ],
)
def test_a_revocation_fails_if_another_process_refuses_it_or_none_confirms_it(run, processes, errors, confirmed):
    for name, error in errors.items():
        processes[name].update_revocations.side_effect = error("no")
    done = run("certs", "revoke", "HDFC", "-o", "json")
    assert (done.code, json.loads(done.stdout).get("confirmed")) == (0 if confirmed else 1, confirmed)


def test_a_revoked_process_is_not_asked_for_a_new_key(run, processes):
    assert [run("certs", *each.split()).code for each in ("revoke HDFC", "renew", "rotate HDFC")] == [0, 0, 1]
    processes["HDFC"].create_signing_request.assert_not_called()


def test_a_process_that_reports_the_certificate_of_another_is_not_believed(processes, tmp_path):
    processes["HDFC"] = processes["ICICI"]
    found = certificates.ask_processes(load_config(tmp_path / "cluster.yaml"))
    assert [each.member.name for each in found if each.error] == ["HDFC"]
