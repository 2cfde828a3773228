"""The parts of an export fit together. tests/deployments runs them on their platforms."""

import json
import re
import ssl
from base64 import b64decode
from itertools import pairwise

import pytest
import yaml

from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.operator_files import unpack
from tests.support.console_options import console_options

pytestmark = pytest.mark.slow

CONFIG = """
currency: EUR
time_zone: Europe/Berlin
retention: 400d
settlement: {close_at: ['09:00', '17:00']}
profile: test
allow_demo_passwords: true
second_approver: true
require_staff_passkeys: true
staff_oidc: {issuer: 'https://id.example', client_id: pay, client_secret_file: staff.secret}
gateway:
  replicas: [{address: one.example:1000, monitoring: 0.0.0.0:9000}, two.example:1001]
  database: postgresql://gateway@db.example/gateway?sslrootcert=db.crt
  require_standby: true
banks:
  HDFC: {address: localhost:1002, net_debit_cap: 500, ceiling: none}
  SBI:
    address: localhost:1003
    net_debit_cap: none
    ceiling: none
    ledger: {url: 'https://ledger.example', ca: ledger-ca.crt, certificate: ledger.crt, key: ledger.secret}
api: {}
console: {}
"""
BACKUPS = "/var/lib/interbank-backups"


@pytest.fixture
def export(run, tmp_path):
    def export(*words):
        done = run("export", *words, "out")
        assert done.code == 0, done.stderr
        return tmp_path / "out"

    (tmp_path / "cluster.yaml").write_text(CONFIG)
    (tmp_path / "users.json").write_text('{"users": []}')
    for name in re.findall(r"[\w-]+\.(?:secret|crt)", CONFIG):
        (tmp_path / name).write_text(name)
    return export


def assert_has_its_paths(arguments, mounts, files):
    """Check that each path is on a volume, and that each input in /etc/interbank is among ``files``."""
    for path in re.findall(r"[ =](/(?!dev/)[^ &]*)", " ".join(arguments)):
        assert any(f"{path}/".startswith(f"{mount}/") for mount in mounts), path
        assert not path.startswith("/etc/interbank/") or path.split("/")[-1] in files, path


def test_compose_passes_on_the_settings_and_gives_a_recovery_every_commit_log(export, tmp_path):
    out = export("compose", "--image", "pay:7")
    services = yaml.safe_load((out / "compose.yaml").read_text())["services"]
    assert {service["image"] for service in services.values()} == {"pay:7"}
    assert [services[name]["ports"][0]["host_ip"] for name in ("hdfc", "gateway-1")] == ["127.0.0.1", "0.0.0.0"]
    volumes = {}
    for name, service in services.items():
        volumes[name] = dict(volume.split(":")[1::-1] for volume in service["volumes"] if ":" in volume)
        if service["entrypoint"][0] == "python":
            files = [path.name for path in (out / volumes[name]["/etc/interbank"]).iterdir()]
            assert_has_its_paths(service["entrypoint"] + service.get("command", []), volumes[name], files)

    gateway = services["gateway-2"]["command"]
    assert {"Europe/Berlin", "400", "09:00,17:00", "--require-standby"} <= set(gateway)
    assert "--failpoints" not in gateway
    job = dict(pairwise(services["recover-gateway"]["entrypoint"]))
    sources = [
        volumes["recover-gateway"][job[flag]] for flag in ("--commit-log", "--replica-log", "--scheduled-backups")
    ]
    assert sources == ["gateway-1-commit-log", "gateway-2-commit-log", "backups"]
    assert (job["HDFC"], job["SBI"], job["--replicas"]) == ("hdfc:50052", "sbi:50052", "2")
    assert {"hdfc_callers", "sbi_callers"} <= set(services["recover-gateway"]["networks"])
    assert volumes["recover-hdfc"] == volumes["hdfc"], "a bank must not read the backups"
    assert volumes["gateway-1"]["/var/lib/interbank"] != volumes["gateway-2"]["/var/lib/interbank"]

    seen = console_options(*services["console"]["command"])
    assert (seen.currency, seen.time_zone, seen.banks) == ("EUR", "Europe/Berlin", ("HDFC", "SBI"))
    assert not {"cluster.yaml", "users.json"} & {path.name for path in (out / "files/console").iterdir()}
    operator = unpack(out / "files/operator", tmp_path / "operator")
    assert (operator.root / "staff.secret").exists()
    addresses = json.loads((out / "files/operator/addresses.json").read_text())
    assert (addresses["gateway-2"], addresses["api"]) == ("gateway-2:50052", "api:5443")


def test_every_pod_has_its_files_its_volumes_and_its_own_address(export, tmp_path):
    out = export("kubernetes", "--image", "pay:7", "--namespace", "money")
    text = "\n---\n".join((out / f"{name}.yaml").read_text() for name in ("secrets", "nodes", "operator"))
    objects = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(text) if item}
    arguments, claims = {}, {}
    for (kind, name), item in objects.items():
        if kind in ("StatefulSet", "CronJob"):
            pod = item["spec"].get("jobTemplate", item)["spec"]["template"]["spec"]
            [container] = pod["containers"]
            arguments[name] = container.get("args", [])
            claims[name] = {volume["name"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume}
            secrets = pod["volumes"][0]["projected"]["sources"]
            files = objects["Secret", secrets[0]["secret"]["name"]]["data"] if secrets else {}
            mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
            assert_has_its_paths(arguments[name], mounts, files)
            assert ({"name": "tmp", "emptyDir": {}} in pod["volumes"]) == name.startswith("recover-")
            assert container["image"] == "pay:7"
    assert objects["StatefulSet", "gateway"]["spec"]["replicas"] == 2
    assert "$(POD_NAME).money.svc:50052" in arguments["gateway"]
    assert "gateway-0.money.svc:50052,gateway-1.money.svc:50052" in arguments["bank-hdfc"]
    assert dict(pairwise(arguments["backup"])).items() >= {"--into": BACKUPS, "--keep": "14"}.items()
    assert claims["recover-gateway-0"] == {"data-gateway-0", "commit-log-gateway-0", "backups"}
    assert "bank-hdfc-0.money.svc:50052" in arguments["recover-gateway-0"]
    assert objects["Service", "bank-hdfc-0"]["spec"]["publishNotReadyAddresses"]
    assert claims["files-gateway-1"] == {"data-gateway-1", "commit-log-gateway-1"}
    assert claims["recover-bank-hdfc-0"] == {"data-bank-hdfc-0"}
    jobs = {name: item["spec"] for (kind, name), item in objects.items() if kind == "CronJob"}
    assert {name for name, job in jobs.items() if not job.get("suspend")} == {"backup", "renewal"}

    addresses = json.loads(b64decode(objects["Secret", "operator"]["data"]["addresses.json"]))
    assert (addresses["gateway-2"], addresses["api"]) == ("gateway-1.money.svc:50052", "api-0.money.svc:5443")
    assert all(("Service", address.partition(".")[0]) in objects for address in addresses.values())
    certificate = b64decode(objects["Secret", "gateway"]["data"]["gateway.crt"]).decode()
    assert b"payments.money.svc" in ssl.PEM_cert_to_DER_cert(certificate)
    assert load_config(tmp_path / "cluster.yaml").deployment.namespace == "money"


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("compose", ["--keep 9"]),
        ("kubernetes", ['"--keep", "9"', 'schedule: "8 4 * * *"\n  timeZone: "Europe/Berlin"\n']),
        ("systemd", ["--keep 9", "OnCalendar=04:08 Europe/Berlin\n"]),
    ],
)
def test_the_scheduled_backup_follows_the_settings(export, tmp_path, target, expected):
    (tmp_path / "cluster.yaml").write_text(CONFIG + "backups: {at: '04:08', keep: 9}\n")
    files = [path for path in export(target).rglob("*") if path.suffix in (".yaml", ".timer", ".service")]
    text = "".join(path.read_text() for path in files)
    assert [part for part in expected if part not in text] == []
    assert all(list(yaml.safe_load_all(path.read_text())) for path in files if path.suffix == ".yaml")


def test_each_unit_has_its_own_user_and_directories_and_no_bank_gets_the_backup_key(export, tmp_path):
    out, users = export("systemd", "--python", "/srv/python"), set()
    for name in ("gateway-1", "gateway-2", "hdfc", "sbi", "api", "console"):
        unit = dict(re.findall(r"(?m)^(\w+)=(.*)", (out / name / f"interbank-{name}.service").read_text()))
        mounts = [f"/etc/interbank/{name}", *(f"/var/lib/{path}" for path in unit["StateDirectory"].split())]
        assert_has_its_paths([unit["ExecStart"]], mounts, [path.name for path in out.glob(f"{name}/files/*")])
        assert unit["ExecStart"].startswith("/srv/python ")
        assert unit["User"] not in users
        users.add(unit["User"])
    assert {path.parent.name for path in out.rglob("backup.key")} == {"gateway-1", "gateway-2"}
    assert f'"-{tmp_path}/certs"' in (out / "gateway-1/interbank-recover@gateway-1.service").read_text()
    assert f"--keep 14 --file {tmp_path}/cluster.yaml" in (out / "interbank-backup.service").read_text()
    assert "one.example:9000" in (out / "prometheus.yaml").read_text()
