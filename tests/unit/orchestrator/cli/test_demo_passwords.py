"""Demo passwords are refused in exports and beyond loopback, unless cluster.yaml allows them."""

import asyncio
import json
from dataclasses import replace

import pytest

from nodes.security.demo_passwords import DEMO_HASHES
from nodes.security.passwords import hash_password, verify_password
from nodes.storage import database_at
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.config.users import find_demo_passwords, read_users
from tests.support.registry import seed_registry

SETTINGS = """
second_approver: false
require_staff_passkeys: false
banks:
  HDFC: {address: 'localhost:1', net_debit_cap: none, ceiling: none}
  ICICI: {address: 'localhost:2', net_debit_cap: none, ceiling: none}
  SBI: {address: 'localhost:3', net_debit_cap: none, ceiling: none}"""
PUBLIC = "console: {listen: 0.0.0.0}"
REFUSAL = "demo passwords for alice, bob, charlie, dave, eve, shop"


@pytest.fixture
def configure(tmp_path):
    path, _ = init_folder(tmp_path)
    return lambda *lines: path.write_text("\n".join([SETTINGS, *lines]))


@pytest.mark.parametrize(
    "command",
    [
        "up",
        "up --foreground",
        "demo",
        *(f"export {to}" for to in ("systemd", "compose", "kubernetes", "envoy", "SBI")),
    ],
)
@pytest.mark.slow
def test_a_refusal_says_what_to_do_and_writes_nothing(run, configure, tmp_path, command):
    configure("" if "export" in command else PUBLIC, "demo: true", "profile: test")
    code, _, stderr = run(*command.split())
    assert code == 1
    assert all(text in stderr for text in (REFUSAL, "cluster user hash-password", "allow_demo_passwords: true"))
    assert {path.name for path in tmp_path.iterdir()} == {"cluster.yaml", "users.json"}


@pytest.mark.parametrize(
    "setting",
    [
        PUBLIC,
        "console: {public_url: 'https://pay.example.org'}",
        "console: {address: '127.0.0.1.example.org:80'}",
        "api: {address: 'pay.example.org:443', listen: 127.0.0.1}",
        "api: {public_url: 'https://api.example.org'}",
        "console: {replicas: ['localhost:4', '10.0.0.1:5']}",
        "gateway: {listen: '[::]'}",
        "gateway: {replicas: ['localhost:4', '10.0.0.1:5'], database: 'postgresql://a@localhost/a'}",
        "envoy: {address: 'pay.example.org:443'}",
    ],
)
@pytest.mark.slow
def test_every_way_in_from_another_host_counts(run, configure, setting):
    configure(setting)
    assert REFUSAL in run("up", "--dry-run")[2]


@pytest.mark.parametrize(
    "setting",
    [
        "api: {address: '[::1]:9'}",
        "console: {public_url: 'https://localhost'}",
        f"{PUBLIC}\nallow_demo_passwords: true",
    ],
)
def test_demo_passwords_are_accepted_on_loopback_or_on_request(run, configure, setting):
    configure(setting)
    assert run("up", "--dry-run")[0] == 0


def test_the_advice_works_before_the_first_start(run, configure, tmp_path):
    configure(PUBLIC)
    assert REFUSAL in run("doctor")[1]
    (tmp_path / "users.json").write_text('{"users": []}')
    assert run("up", "--dry-run")[0] == run("export", "compose")[0] == 0


def store_users(config, users):
    async def store():
        async with await database_at(config.database("gateway")).open_gateway() as gateway:
            await seed_registry(gateway, users, [])

    config.folder.state.mkdir()
    asyncio.run(store())


@pytest.mark.slow
def test_a_clean_file_does_not_hide_the_demo_passwords_of_a_stopped_gateway(run, configure, tmp_path):
    configure(PUBLIC)
    store_users(config := load_config(tmp_path / "cluster.yaml"), read_users(config))
    config.users.write_text('{"users": []}')
    for command in ("up --dry-run", "export compose", "doctor"):
        assert REFUSAL in "".join(run(*command.split())[1:])
    config.folder.database("gateway").write_text("unreadable")
    assert "cannot be checked" in run("export", "compose")[2]


@pytest.mark.slow
def test_replaced_demo_passwords_in_the_file_stop_only_an_export_that_contains_it(run, configure, tmp_path):
    configure(PUBLIC)
    config, strong = load_config(tmp_path / "cluster.yaml"), hash_password("correct horse battery")
    store_users(config, [replace(user, password_hash=strong) for user in read_users(config)])
    assert run("up", "--dry-run")[0] == 0
    assert REFUSAL in run("export", "compose")[2]


@pytest.mark.slow
def test_a_demo_password_is_found_late_in_the_file_and_under_another_name(tmp_path):
    config, users = init_folder(tmp_path)
    demo, strong = json.loads(users.read_text())["users"], hash_password("correct horse battery")
    rows = [{"name": f"user{number}", "role": "customer", "password_hash": strong} for number in range(11)]
    rows += [each | {"name": f"not-{each['name']}"} for each in demo]
    for name, role in (("bob", "customer"), ("root", "operator")):
        rows.append({"name": name, "role": role, "password_hash": hash_password(f"{name}123")})
    users.write_text(json.dumps({"users": rows}))
    assert list(find_demo_passwords(load_config(config))) == [each["name"] for each in rows[11:]]


def test_the_hashes_that_are_recognized_without_hashing_are_those_of_the_demo_passwords():
    assert all(verify_password(f"{name}123", known) for name, known in DEMO_HASHES.items())
