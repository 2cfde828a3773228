"""What a user sees while waiting."""

import threading

from orchestrator.output.counts import name_some
from orchestrator.output.progress import Progress
from tests.support.watching import wait_until


def test_an_early_message_is_shown_once_the_wait_gets_long(capsys):
    with Progress(quiet_s=0.01) as progress:
        progress.say("starting")
        shown = []
        wait_until(lambda: shown.append(capsys.readouterr().err) or "".join(shown) == "starting\n", "shown")


def test_only_the_last_early_message_is_shown(capsys, monkeypatch):
    alarms = []
    monkeypatch.setattr(threading, "Timer", lambda _, ring: alarms.append(ring) or threading.Thread())
    progress = Progress()
    progress.say("starting")
    progress.say("logging in")
    alarms[0]()
    progress.say("logging in")
    progress.say("measuring")
    assert capsys.readouterr().err == "logging in\nmeasuring\n"


def test_a_short_wait_shows_nothing_and_leaves_no_thread(capsys):
    with Progress(quiet_s=30) as progress:
        progress.say("starting")
    wait_until(lambda: not any(isinstance(each, threading.Timer) for each in threading.enumerate()), "thread gone")
    assert capsys.readouterr().err == ""


def test_a_machine_without_room_for_a_thread_shows_messages_at_once(capsys, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    with Progress(quiet_s=30) as progress:
        progress.say("waiting for HDFC to end")
    assert capsys.readouterr().err == "waiting for HDFC to end\n"


def test_of_many_nodes_that_are_waited_for_some_are_named_and_the_others_counted():
    names = ["gateway", *(f"BANK{number}" for number in range(40))]
    assert name_some(names) == "gateway, BANK0 and 39 more"
    assert name_some(names[:4]) == "gateway, BANK0, BANK1, BANK2"
