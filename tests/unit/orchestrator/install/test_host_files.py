"""What root does to nginx.conf and to the second disk, and which options contradict an existing cluster."""

import os
from dataclasses import fields, replace

import httpx
import pytest

from interbank.names import PeerKind
from nodes.common.errors import CommandError
from orchestrator.config.installation import Installation
from orchestrator.config.ports import reserve_port
from orchestrator.deploy.host import Site, render_site
from orchestrator.install.disks import hand_over
from orchestrator.install.nginx import list_published, raise_limits
from tests.support.credentials import Authority
from tests.support.nginx import adapt_site, running_nginx

OLD, NEW = 64_001, 64_002
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.mark.parametrize(
    "text", ["events {\n\tworker_connections 768;\n}\n", "# worker_rlimit_nofile 99999;\nevents {}\n"]
)
def test_low_or_missing_limits_of_nginx_are_raised_once(text):
    raised = raise_limits(text)
    assert raised.index("worker_rlimit_nofile 16384;") < raised.index("events") < raised.index("connections 8192;")
    assert raise_limits(raised) == raised


def test_higher_limits_of_nginx_stay():
    text = "worker_rlimit_nofile 100000;\nevents { worker_connections 50000; }\n"
    assert raise_limits(text) == text


def test_the_site_of_a_host_without_ipv6_listens_only_on_ipv4():
    sites = [Site("customers", "https://pay.example.org", "pay.example.org", 443, ["127.0.0.1:5080"])]
    assert render_site(sites, 5080, "http").count(b"listen [::]") == 2
    assert b"[::]" not in render_site(sites, 5080, "http", has_ipv6=False)


def test_the_installed_names_are_read_from_the_site(tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.install.nginx.SITE", path := tmp_path / "payments.conf")
    assert list_published() == []
    sites = [
        Site("customers", "https://pay.example.org", "pay.example.org", 443, ["127.0.0.1:5080"]),
        Site("staff", "https://staff.example.org:8443", "staff.example.org", 8443, ["127.0.0.1:5081"]),
    ]
    path.write_bytes(render_site(sites, 5080, "http"))
    assert list_published() == [("customers", "pay.example.org", 443), ("staff", "staff.example.org", 8443)]


@pytest.mark.parametrize("length", [46, 47, 200])
def test_nginx_serves_a_long_host_name(tmp_path, monkeypatch, length):
    hosts = [(letter + ".pay-ments" * 20)[: length - 5] + "s.org" for letter in "ab"]
    port, plain_port, authority = reserve_port(), reserve_port(), Authority(tmp_path / "ca")
    files = authority.leaf(authority.identity(PeerKind.API))
    sites = [
        Site(name, f"https://{host}:{port}", host, port, ["127.0.0.1:5080"])
        for name, host in zip(("customers", "staff"), hosts, strict=True)
    ]
    monkeypatch.setattr("orchestrator.install.nginx.SITE", path := tmp_path / "payments.conf")
    path.write_bytes(render_site(sites, 5080, "http"))
    assert [host for _, host, _ in list_published()] == hosts
    with running_nginx(tmp_path, adapt_site(path.read_text(), files.certificate, files.key, plain_port)):
        for site in sites:
            answer = httpx.get(f"http://127.0.0.1:{plain_port}/", headers={"Host": site.host}, trust_env=False)
            assert answer.headers["location"] == f"{site.url}/"


@pytest.fixture
def disk(tmp_path):
    (disk := tmp_path.resolve() / "disk").mkdir()
    disk.chmod(0o755)
    return disk


@needs_root
def test_new_directories_belong_to_the_service_but_the_disk_does_not(disk):
    for name in "commit-log", "backups":
        hand_over(disk / "payments" / name, NEW, NEW)
    assert [path.stat().st_uid for path in (disk, *disk.rglob("*"))] == [0, NEW, NEW, NEW]


@needs_root
def test_a_surviving_disk_changes_its_owner_but_nothing_that_it_links_to(disk):
    (log := disk / "payments/commit-log/gateway").mkdir(parents=True)
    (disk / "payments").chmod(0o700)
    (log / "head").touch()
    for name in "soft", "hard":
        (disk / name).touch()
    (log / "soft").symlink_to(disk / "soft")
    (log / "hard").hardlink_to(disk / "hard")
    for path in disk.rglob("*"):
        os.lchown(path, OLD, OLD)
    hand_over(log.parent, NEW, NEW)
    assert {path.stat().st_uid for path in (log / "head", log, log.parent, disk / "payments")} == {NEW}
    assert {(disk / name).stat().st_uid for name in ("soft", "hard")} == {OLD}


@needs_root
@pytest.mark.parametrize(("owner", "neighbours"), [(OLD, ["notes"]), (OLD, []), (0, ["notes"])])
def test_an_empty_directory_does_not_bring_somebodys_private_directory_with_it(disk, owner, neighbours):
    (home := disk / "bob").mkdir(mode=0o700)
    (home / "empty").mkdir()
    for name in neighbours:
        (home / name).touch()
    for path in disk.rglob("*"):
        os.chown(path, owner, owner)
    hand_over(home / "empty", NEW, NEW)
    assert home.stat().st_uid == owner


@pytest.mark.parametrize("name", ["link", "link/backups", "www"])
def test_neither_a_link_nor_somebody_elses_files_are_handed_over(disk, name):
    (disk / "www").mkdir()
    (disk / "www/index.html").touch()
    (disk / "empty").mkdir()
    (disk / "link").symlink_to("empty")
    with pytest.raises(CommandError):
        hand_over(disk / name, NEW, NEW)
    assert not any((disk / "empty").iterdir())


@pytest.mark.parametrize(
    ("changes", "options"),
    [
        ({}, []),
        ({"backup_directory": None}, []),
        ({"banks": ("OTHER",)}, ["--bank"]),
        ({"currency": "CHF", "ceiling": "9"}, ["--ceiling", "--currency"]),
        ({"public_url": "https://pay.example.org"}, ["--public-url"]),
        ({"backup_directory": "/mnt/third"}, ["--backup-directory"]),
    ],
)
def test_options_that_contradict_the_cluster_are_named(tmp_path, changes, options):
    first = replace(
        Installation(**dict.fromkeys(field.name for field in fields(Installation))),
        name="Pay",
        currency="EUR",
        time_zone="UTC",
        banks=("UNI",),
        ceiling="1000",
        backup_directory="/mnt/second",
    )
    config = first.write(tmp_path)[0]
    config.write_text(config.read_text().replace("localhost:5080", "localhost:6080"))
    assert replace(first, **changes).list_differences(config) == options
