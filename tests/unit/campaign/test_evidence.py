"""The evidence for the judge: every answer to a client, every outbox, and every step that was not done."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from interbank import Outbox, PaymentRequest
from orchestrator.chaos.run import campaign as campaign_module
from orchestrator.chaos.run.campaign import Campaign
from orchestrator.chaos.run.couriers import Couriers
from orchestrator.chaos.run.history import COMMITTED, DECLINED, UNKNOWN, Attempt
from orchestrator.chaos.run.nemesis import Deed
from orchestrator.chaos.run.schedule import Schedule, Step
from orchestrator.chaos.run.stage import Stage
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.events import EventRecorder

STEPS = Step(1.0, "kill", "HDFC"), Step(2.0, "pause", "SBI", 1.0), Step(3.0, "kill-all")


def make_campaign(folder):
    stage = Stage(SimpleNamespace(folder=folder), ("HDFC", "SBI"), couriers=["offline-0"])
    return Campaign(Schedule(1, 5.0, ("HDFC", "SBI"), STEPS), stage, folder.root, lambda _: None)


def test_the_evidence_is_complete(tmp_path):
    folder = ClusterFolder(tmp_path)
    folder.logs.mkdir()
    old = {"time": "2026-01-01T00:00:00.000Z", "node": "SBI", "event": "fatal", "text": "of another day"}
    (folder.logs / "supervisor.log").write_text(json.dumps(old) + "\n")
    campaign = make_campaign(folder)
    lines = [
        Attempt("alice-0", PaymentRequest(f"p{number}", "alice@HDFC", "bob@SBI", 1, "INR"), 0.0, 1.0, COMMITTED)
        for number in range(3000)
    ]
    for line in lines:
        campaign._recorder.write(line)
    folder.state.mkdir(exist_ok=True)
    outbox = Outbox(campaign._couriers.outbox_path("offline-0"))
    for number in range(60):
        outbox.save("offline-0", PaymentRequest(f"o{number}", "a@HDFC", "b@SBI", 1, "INR"))
    journal = EventRecorder(folder.logs / "supervisor.log")
    ended = journal.write("HDFC", "backoff", "exit code 70")
    journal.close()
    deeds = [Deed(STEPS[0], 1.0, 1.0), Deed(STEPS[1], 2.0, 2.0, "no supervisor")]
    campaign._recorder.close()
    evidence = campaign._collect_evidence(deeds)
    assert evidence.lines[:3000] == lines
    assert [(line.request.payment_id, line.outcome) for line in evidence.lines[3000:]] == [
        (f"o{number}", UNKNOWN) for number in range(60)
    ]
    assert set(evidence.banks) == {"HDFC", "SBI"}
    assert evidence.faults == 3
    assert evidence.events == [ended]
    assert evidence.undone == ["pause SBI for 1.0 s: no supervisor", "kill-all: was never started"]


def test_a_caller_that_crashes_is_found(tmp_path):
    def fail():
        raise TypeError("a fault of the client library")

    campaign = make_campaign(ClusterFolder(tmp_path))
    campaign._let_pay(SimpleNamespace(name="own-0", run=fail))
    campaign._recorder.close()
    said = "own-0 failed: TypeError: a fault of the client library"
    assert campaign._collect_evidence([]).unfinished == [said]


@pytest.mark.parametrize(
    ("answers", "said"),
    [
        ([("old", COMMITTED), ("p1", DECLINED), ("p2", COMMITTED)], []),
        (
            [("old", COMMITTED), ("p1", DECLINED)],
            ["no payment with HDFC, SBI was committed within 0.2 s after all faults had ended"],
        ),
    ],
)
def test_a_campaign_ends_only_once_new_payments_commit_at_every_bank(tmp_path, monkeypatch, answers, said):
    campaign = make_campaign(ClusterFolder(tmp_path))

    def answer(payment_id, outcome=COMMITTED):
        request = PaymentRequest(payment_id, "alice@HDFC", "bob@SBI", 1, "INR")
        campaign._recorder.write(Attempt("alice-0", request, 0.0, 1.0, outcome))

    answer("old")
    monkeypatch.setattr(campaign_module, "_PAYS_WITHIN_S", 0.2 if said else 60.0)
    monkeypatch.setattr(campaign_module.time, "sleep", lambda _: answers and answer(*answers.pop(0)))
    campaign._wait_until_paid()
    campaign._recorder.close()
    assert campaign._unfinished == said


def test_a_courier_that_ended_before_it_was_killed_is_found(monkeypatch):
    couriers = Couriers(SimpleNamespace(), ["offline-0"])

    def spawn(user, *command):
        couriers._processes[user] = subprocess.Popen(command or ["sleep", "3600"], stdin=subprocess.PIPE)

    monkeypatch.setattr(couriers, "_spawn", spawn)
    couriers.start()
    couriers.kill_one(0)
    assert couriers.broken_off == []
    couriers.kill()
    spawn("offline-0", "false")
    couriers._processes["offline-0"].wait()
    couriers.kill_one(0)
    couriers.kill()
    assert couriers.broken_off == ["offline-0"]
