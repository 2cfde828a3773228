"""What `cluster install` decides from the facts that it has observed."""

from itertools import product

import pytest
from msgspec.structs import replace

from nodes.common.errors import CommandError
from orchestrator.deploy.host import Site
from orchestrator.install.plan import Cluster, Host, Mode, Publication, Request, Stage, Step, decide, may_hand_over

SITE = Site("customers", "https://pay.example.org", "pay.example.org", 443, ["127.0.0.1:5080"])
LOG = "/mnt/second/payments/commit-log"
PLANNED = Cluster(
    stage=Stage.EMPTY,
    publication=Publication([SITE], 5080),
    ports=[5080],
    disks=[LOG],
    closed=[LOG],
    storage="sftp:vault:payments",
    lacks_mail_password=True,
)
LIVE = replace(
    PLANNED,
    stage=Stage.EXISTS,
    closed=[],
    has_run=True,
    knows_storage=True,
    lacks_mail_password=False,
    has_backup=True,
    has_shipped=True,
)
READY = Host(is_serving=True, is_moved=True, is_occupied=True, has_certificate=True, has_site=True)


def steps(mode, cluster, host, **options):
    return " ".join(step.name for step in decide(Request(mode=mode, **options), cluster, host).steps)


def test_a_new_cluster_is_created_only_after_its_storage_and_its_names_have_worked():
    assert steps(Mode.NEW, PLANNED, Host()) == "STORAGE DIRECTORIES CERTIFICATE CREATE MAIL SITE START BACKUP SHIP"


def test_without_public_urls_and_storage_neither_nginx_nor_restic_is_needed():
    host = Host(taken={80: "in use"}, nginx_error="broken")
    assert steps(Mode.NEW, Cluster(stage=Stage.EMPTY), host) == "CREATE START BACKUP"


@pytest.mark.parametrize("mode", Mode)
def test_a_repetition_after_success_has_nothing_to_do(mode):
    assert steps(mode, LIVE, READY) == ""


def test_a_repetition_takes_only_the_remaining_steps():
    assert steps(Mode.NEW, replace(LIVE, has_shipped=False), READY) == "SHIP"
    assert steps(Mode.KEYS, replace(LIVE, is_recovery_unfinished=True), READY) == "AUDIT BACKUP SHIP"


@pytest.mark.parametrize("mode", [Mode.NEW, Mode.KEYS])
@pytest.mark.parametrize(
    ("host", "culprit"),
    [
        (Host(unresolved=["pay.example.org"]), "pay.example.org"),
        (Host(taken={80: "port 80"}), "port 80"),
        (Host(taken={443: "port 443"}), "port 443"),
        (Host(taken={5080: "port 5080"}), "port 5080"),
        (Host(unmounted=[LOG]), LOG),
        (Host(nginx_error="nginx.conf:3"), "nginx.conf:3"),
        (Host(has_unpackaged_unit=True), "--from"),
    ],
)
def test_bad_input_stops_the_command_before_its_first_step(mode, host, culprit):
    with pytest.raises(CommandError, match=culprit):
        steps(mode, PLANNED, host)


def test_only_an_explicit_option_does_without_the_second_disk():
    assert "RECOVER" in steps(Mode.KEYS, PLANNED, Host(unmounted=[LOG]), needs_second_disk=False)


def test_a_script_must_accept_the_loss_before_anything_is_recovered():
    with pytest.raises(CommandError, match="--accept-loss"):
        steps(Mode.KEYS, PLANNED, Host(), yes=True, can_accept_loss=False)


def test_a_lost_clusters_second_disk_is_used_by_a_recovery_but_not_by_a_new_cluster():
    assert "RECOVER" in steps(Mode.KEYS, PLANNED, Host(used=[LOG]))
    with pytest.raises(CommandError, match=LOG):
        steps(Mode.NEW, PLANNED, Host(used=[LOG]))


@pytest.mark.parametrize("mode", Mode)
def test_nothing_is_ever_created_or_recovered_over_an_existing_cluster(mode):
    for has_run, is_unfinished, is_outdated, host in product(*[(False, True)] * 3, (READY, Host())):
        cluster = replace(
            LIVE, has_run=has_run, is_recovery_unfinished=is_unfinished, is_download_outdated=is_outdated
        )
        plan = decide(Request(mode=mode, yes=True), replace(cluster, closed=[LOG]), host)
        assert not {Step.CREATE, Step.RECOVER, Step.DIRECTORIES} & {*plan.steps}


@pytest.mark.parametrize(
    ("mode", "cluster"),
    [
        (Mode.NEW, replace(LIVE, differences=["--currency"])),
        (Mode.KEYS, replace(LIVE, differences=["--keys"])),
        *((mode, Cluster(stage=Stage.REMAINS)) for mode in Mode),
        *product([Mode.NEW, Mode.PLAIN], [Cluster(stage=Stage.RECOVERING), Cluster(stage=Stage.RECOVERED)]),
        (Mode.PLAIN, Cluster(stage=Stage.EMPTY)),
        (Mode.FROM, Cluster(stage=Stage.EMPTY)),
    ],
)
def test_a_request_that_does_not_fit_the_directory_is_refused(mode, cluster):
    with pytest.raises(CommandError):
        steps(mode, cluster, READY)


def test_a_finished_recovery_is_repeated_only_if_the_old_machine_has_shipped_since():
    recovered = replace(PLANNED, stage=Stage.RECOVERED, closed=[], is_recovery_unfinished=True)
    assert steps(Mode.KEYS, recovered, Host()) == "CERTIFICATE SITE START AUDIT BACKUP SHIP"
    assert steps(Mode.KEYS, replace(recovered, is_download_outdated=True), Host()).startswith("RECOVER ")


def test_an_upgrade_asks_nothing_and_needs_neither_dns_nor_disk_nor_storage():
    cluster = replace(LIVE, knows_storage=False, lacks_mail_password=True, has_shipped=False)
    host = Host(has_certificate=True, unresolved=["pay.example.org"], unmounted=[LOG], taken={5080: "in use"})
    assert decide(Request(mode=Mode.PLAIN, yes=True), cluster, host) == ([Step.START, Step.SITE], "")
    assert steps(Mode.PLAIN, cluster, READY) == "STORAGE MAIL SHIP"


@pytest.mark.parametrize(
    "sites",
    [
        [SITE._replace(host="other.example.org", url="https://other.example.org")],
        [SITE._replace(port=8443, url="https://pay.example.org:8443")],
        [SITE._replace(name="staff")],
        [SITE, SITE._replace(name="staff", host="staff.example.org", url="https://staff.example.org")],
    ],
    ids=["name", "port", "audience", "addition"],
)
@pytest.mark.parametrize("has_run", [True, False])
def test_only_an_administrator_publishes_other_names_than_the_installed_ones(sites, has_run):
    cluster = replace(LIVE, publication=Publication(sites, 5080), has_run=has_run)
    host = Host(published=LIVE.publication.addresses)
    assert decide(Request(mode=Mode.PLAIN, yes=True, is_upgrade=True), cluster, host) == ([Step.START], "")
    assert {"CERTIFICATE", "SITE"} <= {*steps(Mode.PLAIN, cluster, host).split()}


def test_an_upgrade_rewrites_the_site_of_the_installed_names_but_creates_none():
    host = replace(READY, has_site=False, published=LIVE.publication.addresses)
    assert steps(Mode.PLAIN, LIVE, host, yes=True, is_upgrade=True) == "SITE"
    assert steps(Mode.PLAIN, LIVE, replace(host, published=[]), yes=True, is_upgrade=True) == ""


def test_a_new_second_disk_gets_its_directories_and_a_backup_that_is_shipped():
    assert steps(Mode.PLAIN, replace(LIVE, closed=[LOG]), READY) == "DIRECTORIES BACKUP SHIP"
    assert steps(Mode.PLAIN, replace(LIVE, has_backup=False), READY) == "BACKUP SHIP"


@pytest.mark.parametrize(
    ("path", "facts"), [(LOG, {"unmounted": [LOG]}), (LOG, {"used": [LOG]}), ("/etc/cron.d/x", {})]
)
def test_an_existing_cluster_gets_only_an_empty_directory_on_a_second_disk_but_starts_anyway(path, facts):
    host = replace(READY, is_serving=False, **facts)
    plan = decide(Request(mode=Mode.PLAIN), replace(LIVE, closed=[path]), host)
    assert plan.steps == [Step.START]
    assert path in plan.error


def test_a_cluster_in_service_starts_even_if_it_cannot_be_published():
    plan = decide(Request(mode=Mode.PLAIN), LIVE, Host(unresolved=["pay.example.org"]))
    assert plan.steps == [Step.START]
    assert plan.error


def test_a_move_is_repeated_until_the_old_unit_is_gone_and_never_replaces_a_cluster():
    assert steps(Mode.FROM, LIVE, replace(READY, has_unpackaged_unit=True)) == "MOVE START"
    with pytest.raises(CommandError):
        steps(Mode.FROM, LIVE, replace(READY, is_moved=False))


@pytest.mark.parametrize(
    "forged",
    [
        {"host": "--pre-hook=id", "url": "https://--pre-hook=id"},
        {"host": "../../etc", "url": "https://../../etc"},
        {"url": "https://pay.example.org\n"},
        {"url": "https://pay.example.org; access_log /etc/cron.d/x"},
        {"name": "staff {} #"},
        {"upstreams": ["unix:/run/docker.sock"]},
        {"upstreams": ["127.0.0.1:5080; }"]},
    ],
)
def test_forged_facts_reach_neither_nginx_nor_certbot(forged):
    cluster = replace(LIVE, publication=Publication([SITE._replace(**forged)]))
    assert steps(Mode.PLAIN, cluster, Host()) == "START"


@pytest.mark.parametrize("path", ["/etc/cron.d", "/usr/local/bin", "/mnt/../etc/x", "/mnt", "//etc/x", "mnt/a/b"])
def test_a_forged_backup_cannot_have_a_directory_of_the_system_handed_over(path):
    assert not may_hand_over(path)
    with pytest.raises(CommandError):
        steps(Mode.KEYS, replace(PLANNED, closed=[path]), Host())
