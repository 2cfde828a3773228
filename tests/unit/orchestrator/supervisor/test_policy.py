"""The restart policy, told as histories: an event at some second leads to a state and an action."""

from dataclasses import replace

import pytest

from orchestrator.supervisor.restart_policy import (
    Action,
    Answered,
    Ended,
    Life,
    Limits,
    Moment,
    Paused,
    Resumed,
    Start,
    State,
    Stop,
    TimePassed,
    Unanswered,
    backoff_s,
    next_at_s,
    step,
)

LIMITS = Limits()

WORDS = {
    "start": Start(),
    "stop": Stop(),
    "answered": Answered(),
    "unanswered": Unanswered(),
    "pause": Paused(is_held=False),
    "hold": Paused(is_held=True),
    "resume": Resumed(),
    "time": TimePassed(),
    "chaos-killed": Ended(-9, is_chaos=True),
    "not-spawned": Ended(None, "no memory"),
}

# second, event, state after it, action (none if not given).
# With the random fraction always at one half, the back-offs are 75, 150, 300, 600, 1200, 2400 and then 3750 ms.
HISTORIES = {
    "a start spawns, and the first answer makes it running": """
        0     start         STARTING  spawn
        0.5   answered      RUNNING
        60    answered      RUNNING
    """,
    "an answer before a start changes nothing": """
        0     answered      STOPPED
    """,
    "a second start changes nothing": """
        0     start         STARTING  spawn
        0.1   start         STARTING
        0.5   answered      RUNNING
        0.6   start         RUNNING
    """,
    "a killed node is started again after its back-off, not before": """
        0     start         STARTING  spawn
        0.5   answered      RUNNING
        30    ended -9      BACKOFF
        30.07 time          BACKOFF
        30.08 time          STARTING  spawn
        30.5  answered      RUNNING
    """,
    "a node that ends cleanly by itself is started again": """
        0     start         STARTING  spawn
        0.5   answered      RUNNING
        30    ended 0       EXITED
        30.08 time          STARTING  spawn
    """,
    "the back-off grows with every end": """
        0     start         STARTING  spawn
        4     ended 1       BACKOFF
        4.07  time          BACKOFF
        4.08  time          STARTING  spawn
        8     ended 1       BACKOFF
        8.14  time          BACKOFF
        8.15  time          STARTING  spawn
        12    ended 1       BACKOFF
        12.29 time          BACKOFF
        12.30 time          STARTING  spawn
        16    ended 1       BACKOFF
        16.59 time          BACKOFF
        16.60 time          STARTING  spawn
    """,
    "the back-off also grows for a node that came up each time, however long ago its first start was": """
        20    start         STARTING  spawn
        20.5  answered      RUNNING
        24    ended 1       BACKOFF
        24.08 time          STARTING  spawn
        24.5  answered      RUNNING
        28    ended 1       BACKOFF
        28.14 time          BACKOFF
        28.15 time          STARTING  spawn
    """,
    "a quiet period resets the back-off": """
        0     start         STARTING  spawn
        4     ended 1       BACKOFF
        5     time          STARTING  spawn
        8     ended 1       BACKOFF
        9     time          STARTING  spawn
        9.5   answered      RUNNING
        19.5  ended 1       BACKOFF
        19.58 time          STARTING  spawn
    """,
    "a node is given up after five starts in ten seconds": """
        0     start         STARTING  spawn
        0.1   ended 1       BACKOFF
        0.2   time          STARTING  spawn
        0.3   ended 1       BACKOFF
        0.5   time          STARTING  spawn
        0.6   ended 1       BACKOFF
        1     time          STARTING  spawn
        1.1   ended 1       BACKOFF
        2     time          STARTING  spawn
        2.1   ended 1       FATAL
        99    time          FATAL
    """,
    "a node that came up each time is also given up after five starts": """
        0     start         STARTING  spawn
        0.1   answered      RUNNING
        0.2   ended -11     BACKOFF
        0.3   time          STARTING  spawn
        0.4   answered      RUNNING
        0.5   ended -11     BACKOFF
        1     time          STARTING  spawn
        1.1   ended -11     BACKOFF
        2     time          STARTING  spawn
        2.1   ended -11     BACKOFF
        4     time          STARTING  spawn
        4.1   ended -11     FATAL
    """,
    "a node is not given up after five starts in more than ten seconds": """
        0     start         STARTING  spawn
        3     ended 1       BACKOFF
        4     time          STARTING  spawn
        6     ended 1       BACKOFF
        7     time          STARTING  spawn
        8     ended 1       BACKOFF
        9     time          STARTING  spawn
        9.1   ended 1       BACKOFF
        10    time          STARTING  spawn
        10.1  ended 1       BACKOFF
        13    time          STARTING  spawn
    """,
    "a wrong configuration is fatal at once": """
        0     start         STARTING  spawn
        0.1   ended 78      FATAL
        99    time          FATAL
    """,
    "a start that others block is retried for ever, less and less often": """
        0     start         STARTING  spawn
        0.1   ended 75      BACKOFF
        0.2   time          STARTING  spawn
        0.3   ended 75      BACKOFF
        0.5   time          STARTING  spawn
        0.6   ended 75      BACKOFF
        1     time          STARTING  spawn
        1.1   ended 75      BACKOFF
        2     time          STARTING  spawn
        2.1   ended 75      BACKOFF
        3     time          BACKOFF
        4     time          STARTING  spawn
        4.1   ended 75      BACKOFF
        7     time          STARTING  spawn
        7.1   ended 75      BACKOFF
        10    time          BACKOFF
        11    time          STARTING  spawn
        11.5  answered      RUNNING
    """,
    "a node that the kernel kills for lack of memory is never given up": """
        0     start         STARTING  spawn
        0.1   ended -9      BACKOFF
        0.2   time          STARTING  spawn
        0.3   ended -9      BACKOFF
        0.5   time          STARTING  spawn
        0.6   ended -9      BACKOFF
        1     time          STARTING  spawn
        1.1   ended -9      BACKOFF
        2     time          STARTING  spawn
        2.1   ended -9      BACKOFF
    """,
    "crashes after blocked starts are counted from one": """
        0     start         STARTING  spawn
        0.1   ended 75      BACKOFF
        0.2   time          STARTING  spawn
        0.3   ended 75      BACKOFF
        0.5   time          STARTING  spawn
        0.6   ended 1       BACKOFF
        1     time          STARTING  spawn
        1.1   ended 1       BACKOFF
        2     time          STARTING  spawn
        2.1   ended 1       BACKOFF
        4     time          STARTING  spawn
        4.1   ended 1       BACKOFF
        8     time          STARTING  spawn
        8.1   ended 1       FATAL
    """,
    "a node that cannot be spawned backs off and is given up like any other": """
        0     start         STARTING  spawn
        0     not-spawned   BACKOFF
        0.1   time          STARTING  spawn
        0.1   not-spawned   BACKOFF
        0.3   time          STARTING  spawn
        0.3   not-spawned   BACKOFF
        1     time          STARTING  spawn
        1     not-spawned   BACKOFF
        2     time          STARTING  spawn
        2     not-spawned   FATAL
    """,
    "a start brings a fatal node back and forgets its past": """
        0     start         STARTING  spawn
        0.1   ended 78      FATAL
        5     start         STARTING  spawn
        5.1   ended 1       BACKOFF
        5.18  time          STARTING  spawn
    """,
    "a start cuts a back-off short": """
        0     start         STARTING  spawn
        0.1   ended 1       BACKOFF
        0.11  start         STARTING  spawn
        0.3   time          STARTING
    """,
    "a stop sends TERM, and a node that ends in time is stopped": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     stop          STOPPING  terminate
        2.5   time          STOPPING
        3     ended 0       STOPPED
        99    time          STOPPED
    """,
    "a stop sends KILL after the grace period": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     stop          STOPPING  terminate
        5.9   time          STOPPING
        6     time          STOPPING  kill
        6.1   time          STOPPING
        6.2   ended -9      STOPPED
    """,
    "a node that survives KILL is killed again": """
        0     start         STARTING  spawn
        2     stop          STOPPING  terminate
        6     time          STOPPING  kill
        10    time          STOPPING  kill
    """,
    "a stop while starting": """
        0     start         STARTING  spawn
        0.1   stop          STOPPING  terminate
        0.2   answered      STOPPING
        0.3   unanswered    STOPPING
        0.4   ended -15     STOPPED
    """,
    "a stop in a back-off forbids the next start": """
        0     start         STARTING  spawn
        0.1   ended 1       BACKOFF
        0.11  stop          STOPPED
        9     time          STOPPED
    """,
    "a fatal node that is stopped counts as stopped": """
        0     start         STARTING  spawn
        0.1   ended 78      FATAL
        1     stop          STOPPED
    """,
    "a second stop sends no signal": """
        0     start         STARTING  spawn
        1     stop          STOPPING  terminate
        2     stop          STOPPING
    """,
    "a start while stopping is a restart: it spawns once the node has ended": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     stop          STOPPING  terminate
        2     start         STOPPING
        3     ended 0       STARTING  spawn
    """,
    "a stop after the start of a restart wins": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     stop          STOPPING  terminate
        2     start         STOPPING
        2.1   stop          STOPPING
        3     ended 0       STOPPED
    """,
    "a node that does not answer for long enough is hung, and killed": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     unanswered    RUNNING
        4     unanswered    RUNNING
        6.9   unanswered    RUNNING
        7     unanswered    RUNNING   kill
        7.1   ended -9      BACKOFF
        7.2   time          STARTING  spawn
    """,
    "an answer in between ends the silence": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     unanswered    RUNNING
        6     answered      RUNNING
        7     unanswered    RUNNING
        11    unanswered    RUNNING
        12    unanswered    RUNNING   kill
    """,
    "a node that nobody asked is not hung": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        600   time          RUNNING
        600   unanswered    RUNNING
        601   answered      RUNNING
    """,
    "a starting node is given longer than a running one": """
        0     start         STARTING  spawn
        0.1   unanswered    STARTING
        20    unanswered    STARTING
        30.1  unanswered    STARTING  kill
        30.2  ended -9      BACKOFF
    """,
    "a held node is not hung, and its earlier silence does not count afterwards": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     unanswered    RUNNING
        3     hold          RUNNING
        99    unanswered    RUNNING
        100   resume        RUNNING
        101   unanswered    RUNNING
        106   unanswered    RUNNING   kill
    """,
    "a kill by chaos takes only its own start out of the count": """
        0     start         STARTING  spawn
        0.1   ended 1       BACKOFF
        9.5   time          STARTING  spawn
        9.6   chaos-killed  BACKOFF
        9.7   time          STARTING  spawn
        9.8   ended 1       BACKOFF
        10    time          STARTING  spawn
        10.05 ended 1       BACKOFF
        10.4  time          STARTING  spawn
        10.45 ended 1       BACKOFF
        11.1  time          STARTING  spawn
        11.2  ended 1       BACKOFF
    """,
    "a silence begins when the node was asked, not when it was noticed": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        3     unanswered 2  RUNNING
        5.9   unanswered 1  RUNNING
        6     unanswered 1  RUNNING   kill
    """,
    "a held node that is killed is no longer held": """
        0     start         STARTING  spawn
        1     answered      RUNNING
        2     hold          RUNNING
        3     ended -9      BACKOFF
        4     time          STARTING  spawn
        5     answered      RUNNING
        6     unanswered    RUNNING
        11    unanswered    RUNNING   kill
    """,
    "the end of a process that was given up already changes nothing": """
        0     ended -9      STOPPED
    """,
}  # fmt: skip


def read_event(word):
    kind, _, number = word.partition(" ")
    if kind == "unanswered" and number:
        return Unanswered(float(number))
    return Ended(int(number)) if kind == "ended" else WORDS[kind]


def play(story):
    life = Life()
    for line in story.strip().splitlines():
        at, *words = line.split()
        states = [i for i, word in enumerate(words) if word in State.__members__]
        event = read_event(" ".join(words[: states[0]]))
        state, action = words[states[0]], (words[states[0] + 1 :] or ["nothing"])[0]
        life, done = step(life, event, Moment(float(at)), LIMITS)
        assert (life.state.value, done.value) == (state, action), line.strip()
    return life


@pytest.mark.parametrize("story", HISTORIES.values(), ids=HISTORIES.keys())
def test_each_history_happens_as_written(story):
    play(story)


@pytest.mark.parametrize(
    ("failures", "fraction", "expected_s"),
    [
        (1, 0.0, 0.05),
        (1, 1.0, 0.1),
        (2, 1.0, 0.2),
        (3, 1.0, 0.4),
        (6, 1.0, 3.2),
        (7, 0.0, 2.5),
        (7, 1.0, 5.0),
        (10_000, 1.0, 5.0),
    ],
)
def test_the_backoff_doubles_up_to_its_cap_and_half_of_it_is_random(failures, fraction, expected_s):
    assert backoff_s(failures, fraction, LIMITS) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (Ended(-9), "killed by signal 9"),
        (Ended(1), "exit code 1"),
        (Ended(75, "port 60051 is in use"), "exit code 75: port 60051 is in use"),
        (Ended(0), "exit code 0"),
        (Ended(None, "no memory"), "cannot be started: no memory"),
        (Ended(-9, is_chaos=True), "killed by chaos"),
        (Ended(78, "certs/ca/ca.crt is missing"), "exit code 78: certs/ca/ca.crt is missing"),
    ],
)
def test_the_reason_for_an_end_is_kept(event, reason):
    started = play("0 start STARTING spawn")
    ended, _ = step(started, event, Moment(1.0), LIMITS)
    assert ended.reason == reason


def test_a_hung_node_is_reported_as_hung_and_not_as_killed():
    hung = play("0 start STARTING spawn\n1 answered RUNNING\n2 unanswered RUNNING\n7 unanswered RUNNING kill")
    ended, _ = step(hung, Ended(-9), Moment(7.1), LIMITS)
    assert ended.reason == "hung: no answer for 5 s"
    started, _ = step(ended, TimePassed(), Moment(8.0), LIMITS)
    again, _ = step(started, Ended(3), Moment(8.1), LIMITS)
    assert again.reason == "exit code 3"


def test_giving_up_names_the_last_failure():
    given_up = play(HISTORIES["a node is given up after five starts in ten seconds"])
    assert given_up.reason == "gave up after 5 starts in 10 s: exit code 1"


def test_a_commanded_restart_leaves_no_reason():
    assert play(HISTORIES["a start while stopping is a restart: it spawns once the node has ended"]).reason == ""


def test_commanded_restarts_are_not_counted():
    assert play(HISTORIES["the back-off grows with every end"]).restarts == 4
    assert play(HISTORIES["a start while stopping is a restart: it spawns once the node has ended"]).restarts == 0


def test_the_next_deadline_is_known():
    assert next_at_s(play("0 start STARTING spawn\n1 answered RUNNING")) is None
    assert next_at_s(play("0 start STARTING spawn\n1 ended 1 BACKOFF")) == pytest.approx(1.075)
    assert next_at_s(play("0 start STARTING spawn\n1 stop STOPPING terminate")) == pytest.approx(5.0)


@pytest.mark.parametrize("state", list(State))
@pytest.mark.parametrize("event", [*WORDS.values(), Ended(1)], ids=repr)
def test_every_event_is_allowed_in_every_state(state, event):
    life, action = step(replace(Life(), state=state), event, Moment(1.0), LIMITS)
    assert life.state in State
    assert (action is Action.SPAWN) <= (life.state is State.STARTING)


def test_one_long_silence_alone_does_not_make_a_node_hung():
    """The process that asked may itself have been suspended."""
    life = Life(state=State.RUNNING)
    life, action = step(life, Unanswered(60.0), Moment(100.0), Limits(hung_after_s=5.0))
    assert action is Action.NOTHING
    _, action = step(life, Unanswered(1.0), Moment(103.0), Limits(hung_after_s=5.0))
    assert action is Action.KILL
