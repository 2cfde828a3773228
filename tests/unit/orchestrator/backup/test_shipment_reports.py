"""`cluster ship` reports to the gateway only what a recovery from a real restic repository would find."""

import pytest

from nodes.common.errors import CommandError
from nodes.storage.commit_log import read_end
from orchestrator.backup import ship
from orchestrator.backup.restic import LOG, ResticFailed
from tests.support.backups import folder as folder
from tests.support.repositories import configure, live, send
from tests.support.repositories import quick_repositories as quick_repositories
from tests.support.repositories import segmented as segmented

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_repositories")]


def test_the_end_of_the_log_is_reported_only_once_it_is_shipped_with_a_backup(folder, segmented, monkeypatch):
    def fail_for_log(shipment, tag, *arguments, real=ship._Shipment._send):
        if tag == LOG:
            raise ResticFailed("backup", "the network is down")
        real(shipment, tag, *arguments)

    reports = []
    monkeypatch.setattr(ship, "_announce", lambda _, end: reports.append((end.timeline, end.serial)))
    configure(folder)
    with segmented.running() as nodes:
        nodes.pay(1)
    assert not send(folder, 1).has_backup
    live(folder, segmented, 2)
    with monkeypatch.context() as patch:
        patch.setattr(ship._Shipment, "_send", fail_for_log)
        with pytest.raises(CommandError):
            send(folder, 2)
    assert not reports
    send(folder, 3)
    end = read_end(segmented.location.folder, None)
    assert reports == [(end.timeline, end.serial)]


def test_a_repository_that_would_be_lost_with_the_machine_releases_no_payout_file(folder, segmented, monkeypatch):
    reports = []
    monkeypatch.setattr(ship, "_announce", lambda _, end: reports.append(end))
    monkeypatch.setattr("orchestrator.admin.storage.recovery_risks.is_in_memory", lambda _: True)
    configure(folder)
    live(folder, segmented, 1)
    assert send(folder, 1).has_backup
    assert not reports
