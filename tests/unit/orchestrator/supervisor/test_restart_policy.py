"""The restart policy, as scenarios: an event at some second leads to a state and an action."""

import pytest

from orchestrator.supervisor.restart_policy import (
    CheckFailed,
    CheckPassed,
    Exited,
    NodeState,
    Paused,
    ProcessAction,
    ProcessState,
    RestartPolicy,
    Resumed,
    Start,
    Stop,
    TimerExpired,
    step,
)

POLICY = RestartPolicy()
JITTER = 0.5

EVENTS = {
    "start": Start(),
    "stop": Stop(),
    "passed": CheckPassed(),
    "failed": CheckFailed(),
    "pause": Paused(is_held=False),
    "hold": Paused(is_held=True),
    "resume": Resumed(),
    "timer": TimerExpired(),
    "chaos-killed": Exited(-9, is_chaos=True),
    "not-spawned": Exited(None, "no memory"),
}

# second, event, state after it, action (none if not given).
# With the jitter at one half, the backoffs are 75, 150, 300, 600, 1200, 2400 and then 3750 ms.
SCENARIOS = {
    "a start spawns, and the first passed check makes it running": """
        0     start         STARTING  spawn
        0.5   passed        RUNNING
        60    passed        RUNNING
    """,
    "a passed check before a start changes nothing": """
        0     passed        STOPPED
    """,
    "a second start changes nothing": """
        0     start         STARTING  spawn
        0.1   start         STARTING
        0.5   passed        RUNNING
        0.6   start         RUNNING
    """,
    "a killed node is started again after its backoff, not before": """
        0     start         STARTING  spawn
        0.5   passed        RUNNING
        30    exit -9       BACKOFF
        30.07 timer         BACKOFF
        30.08 timer         STARTING  spawn
        30.5  passed        RUNNING
    """,
    "a node that exits cleanly by itself is started again": """
        0     start         STARTING  spawn
        0.5   passed        RUNNING
        30    exit 0        BACKOFF
        30.08 timer         STARTING  spawn
    """,
    "the backoff grows with every exit": """
        0     start         STARTING  spawn
        4     exit 1        BACKOFF
        4.07  timer         BACKOFF
        4.08  timer         STARTING  spawn
        8     exit 1        BACKOFF
        8.14  timer         BACKOFF
        8.15  timer         STARTING  spawn
        12    exit 1        BACKOFF
        12.29 timer         BACKOFF
        12.30 timer         STARTING  spawn
        16    exit 1        BACKOFF
        16.59 timer         BACKOFF
        16.60 timer         STARTING  spawn
    """,
    "the backoff also grows for a node that came up each time, however long ago its first start was": """
        20    start         STARTING  spawn
        20.5  passed        RUNNING
        24    exit 1        BACKOFF
        24.08 timer         STARTING  spawn
        24.5  passed        RUNNING
        28    exit 1        BACKOFF
        28.14 timer         BACKOFF
        28.15 timer         STARTING  spawn
    """,
    "a stable run resets the backoff": """
        0     start         STARTING  spawn
        4     exit 1        BACKOFF
        5     timer         STARTING  spawn
        8     exit 1        BACKOFF
        9     timer         STARTING  spawn
        9.5   passed        RUNNING
        19.5  exit 1        BACKOFF
        19.58 timer         STARTING  spawn
    """,
    "a node is given up after five starts in ten seconds": """
        0     start         STARTING  spawn
        0.1   exit 1        BACKOFF
        0.2   timer         STARTING  spawn
        0.3   exit 1        BACKOFF
        0.5   timer         STARTING  spawn
        0.6   exit 1        BACKOFF
        1     timer         STARTING  spawn
        1.1   exit 1        BACKOFF
        2     timer         STARTING  spawn
        2.1   exit 1        FATAL
        99    timer         FATAL
    """,
    "a node that came up each time is also given up after five starts": """
        0     start         STARTING  spawn
        0.1   passed        RUNNING
        0.2   exit -11      BACKOFF
        0.3   timer         STARTING  spawn
        0.4   passed        RUNNING
        0.5   exit -11      BACKOFF
        1     timer         STARTING  spawn
        1.1   exit -11      BACKOFF
        2     timer         STARTING  spawn
        2.1   exit -11      BACKOFF
        4     timer         STARTING  spawn
        4.1   exit -11      FATAL
    """,
    "a node is not given up after five starts in more than ten seconds": """
        0     start         STARTING  spawn
        3     exit 1        BACKOFF
        4     timer         STARTING  spawn
        6     exit 1        BACKOFF
        7     timer         STARTING  spawn
        8     exit 1        BACKOFF
        9     timer         STARTING  spawn
        9.1   exit 1        BACKOFF
        10    timer         STARTING  spawn
        10.1  exit 1        BACKOFF
        13    timer         STARTING  spawn
    """,
    "a wrong configuration is fatal at once": """
        0     start         STARTING  spawn
        0.1   exit 78       FATAL
        99    timer         FATAL
    """,
    "a temporary failure is retried forever, with growing backoff": """
        0     start         STARTING  spawn
        0.1   exit 75       BACKOFF
        0.2   timer         STARTING  spawn
        0.3   exit 75       BACKOFF
        0.5   timer         STARTING  spawn
        0.6   exit 75       BACKOFF
        1     timer         STARTING  spawn
        1.1   exit 75       BACKOFF
        2     timer         STARTING  spawn
        2.1   exit 75       BACKOFF
        3     timer         BACKOFF
        4     timer         STARTING  spawn
        4.1   exit 75       BACKOFF
        7     timer         STARTING  spawn
        7.1   exit 75       BACKOFF
        10    timer         BACKOFF
        11    timer         STARTING  spawn
        11.5  passed        RUNNING
    """,
    "a node that the kernel kills for lack of memory is never given up": """
        0     start         STARTING  spawn
        0.1   exit -9       BACKOFF
        0.2   timer         STARTING  spawn
        0.3   exit -9       BACKOFF
        0.5   timer         STARTING  spawn
        0.6   exit -9       BACKOFF
        1     timer         STARTING  spawn
        1.1   exit -9       BACKOFF
        2     timer         STARTING  spawn
        2.1   exit -9       BACKOFF
    """,
    "crashes after temporary failures are counted from one": """
        0     start         STARTING  spawn
        0.1   exit 75       BACKOFF
        0.2   timer         STARTING  spawn
        0.3   exit 75       BACKOFF
        0.5   timer         STARTING  spawn
        0.6   exit 1        BACKOFF
        1     timer         STARTING  spawn
        1.1   exit 1        BACKOFF
        2     timer         STARTING  spawn
        2.1   exit 1        BACKOFF
        4     timer         STARTING  spawn
        4.1   exit 1        BACKOFF
        8     timer         STARTING  spawn
        8.1   exit 1        FATAL
    """,
    "a node that cannot be spawned backs off, and is never given up": """
        0     start         STARTING  spawn
        0     not-spawned   BACKOFF
        0.1   timer         STARTING  spawn
        0.1   not-spawned   BACKOFF
        0.3   timer         STARTING  spawn
        0.3   not-spawned   BACKOFF
        1     timer         STARTING  spawn
        1     not-spawned   BACKOFF
        2     timer         STARTING  spawn
        2     not-spawned   BACKOFF
    """,
    "a start brings a fatal node back and resets its failures": """
        0     start         STARTING  spawn
        0.1   exit 78       FATAL
        5     start         STARTING  spawn
        5.1   exit 1        BACKOFF
        5.18  timer         STARTING  spawn
    """,
    "a start ends a backoff": """
        0     start         STARTING  spawn
        0.1   exit 1        BACKOFF
        0.11  start         STARTING  spawn
        0.3   timer         STARTING
    """,
    "a stop sends TERM, and a node that exits in time is stopped": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     stop          STOPPING  terminate
        2.5   timer         STOPPING
        3     exit 0        STOPPED
        99    timer         STOPPED
    """,
    "a stop sends KILL after the grace period": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     stop          STOPPING  terminate
        5.9   timer         STOPPING
        6     timer         STOPPING  kill
        6.1   timer         STOPPING
        6.2   exit -9       STOPPED
    """,
    "a node that survives KILL is killed again": """
        0     start         STARTING  spawn
        2     stop          STOPPING  terminate
        6     timer         STOPPING  kill
        10    timer         STOPPING  kill
    """,
    "a stop while starting": """
        0     start         STARTING  spawn
        0.1   stop          STOPPING  terminate
        0.2   passed        STOPPING
        0.3   failed        STOPPING
        0.4   exit -15      STOPPED
    """,
    "a stop in a backoff forbids the next start": """
        0     start         STARTING  spawn
        0.1   exit 1        BACKOFF
        0.11  stop          STOPPED
        9     timer         STOPPED
    """,
    "a fatal node that is stopped counts as stopped": """
        0     start         STARTING  spawn
        0.1   exit 78       FATAL
        1     stop          STOPPED
    """,
    "a second stop sends no signal": """
        0     start         STARTING  spawn
        1     stop          STOPPING  terminate
        2     stop          STOPPING
    """,
    "a start while stopping is a restart: it spawns once the node has exited": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     stop          STOPPING  terminate
        2     start         STOPPING
        3     exit 0        STARTING  spawn
    """,
    "a stop after the start of a restart wins": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     stop          STOPPING  terminate
        2     start         STOPPING
        2.1   stop          STOPPING
        3     exit 0        STOPPED
    """,
    "a node that stays unresponsive is killed as hung": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     failed        RUNNING
        4     failed        RUNNING
        6.9   failed        RUNNING
        7     failed        RUNNING   kill
        7.1   exit -9       BACKOFF
        7.2   timer         STARTING  spawn
    """,
    "a passed check resets the liveness timeout": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     failed        RUNNING
        6     passed        RUNNING
        7     failed        RUNNING
        11    failed        RUNNING
        12    failed        RUNNING   kill
    """,
    "a node that was not checked is not hung": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        600   timer         RUNNING
        600   failed        RUNNING
        601   passed        RUNNING
    """,
    "a starting node is given longer than a running one": """
        0     start         STARTING  spawn
        0.1   failed        STARTING
        20    failed        STARTING
        30.1  failed        STARTING  kill
        30.2  exit -9       BACKOFF
    """,
    "a held node is not hung, and its earlier failed checks do not count afterwards": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     failed        RUNNING
        3     hold          RUNNING
        99    failed        RUNNING
        100   resume        RUNNING
        101   failed        RUNNING
        106   failed        RUNNING   kill
    """,
    "a kill by chaos takes only its own start out of the count": """
        0     start         STARTING  spawn
        0.1   exit 1        BACKOFF
        9.5   timer         STARTING  spawn
        9.6   chaos-killed  BACKOFF
        9.7   timer         STARTING  spawn
        9.8   exit 1        BACKOFF
        10    timer         STARTING  spawn
        10.05 exit 1        BACKOFF
        10.4  timer         STARTING  spawn
        10.45 exit 1        BACKOFF
        11.1  timer         STARTING  spawn
        11.2  exit 1        BACKOFF
    """,
    "the liveness timeout runs from the start of the first failed check": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        3     failed 2      RUNNING
        5.9   failed 1      RUNNING
        6     failed 1      RUNNING   kill
    """,
    "a held node that is killed is no longer held": """
        0     start         STARTING  spawn
        1     passed        RUNNING
        2     hold          RUNNING
        3     exit -9       BACKOFF
        4     timer         STARTING  spawn
        5     passed        RUNNING
        6     failed        RUNNING
        11    failed        RUNNING   kill
    """,
    "the exit of a stopped node changes nothing": """
        0     exit -9       STOPPED
    """,
}  # fmt: skip


def parse_event(word):
    kind, _, number = word.partition(" ")
    if kind == "failed" and number:
        return CheckFailed(float(number))
    return Exited(int(number)) if kind == "exit" else EVENTS[kind]


def play(scenario):
    node = NodeState()
    for line in scenario.strip().splitlines():
        at, *words = line.split()
        states = [i for i, word in enumerate(words) if word in ProcessState.__members__]
        event = parse_event(" ".join(words[: states[0]]))
        state, action = words[states[0]], (words[states[0] + 1 :] or ["nothing"])[0]
        node, done = step(node, event, POLICY, float(at), JITTER)
        assert (node.state.value, done.value) == (state, action), line.strip()
    return node


@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS.keys())
def test_each_scenario_follows_the_state_table(scenario):
    play(scenario)


@pytest.mark.parametrize(
    ("failures", "jitter", "expected_s"),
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
def test_the_backoff_doubles_up_to_its_cap_and_half_of_it_is_random(failures, jitter, expected_s):
    assert POLICY.delay_s(failures, jitter) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("event", "code"),
    [
        (Exited(-9), "killed"),
        (Exited(-15), "killed"),
        (Exited(-11), "crashed"),
        (Exited(1), "crashed"),
        (Exited(75, "port 60051 is in use"), "temporary_failure"),
        (Exited(0), "exited"),
        (Exited(None, "no memory"), "spawn_failed"),
        (Exited(-9, is_chaos=True), "killed_by_chaos"),
        (Exited(65), "recovery_needed"),
        (Exited(78, "certs/ca/ca.crt is missing"), "config_error"),
    ],
)
def test_the_reason_for_an_exit_is_kept(event, code):
    started = play("0 start STARTING spawn")
    exited, _ = step(started, event, POLICY, 1.0, JITTER)
    assert exited.reason.code == code
    assert event.message in exited.reason.text


def test_a_hung_node_is_reported_as_hung_and_not_as_killed():
    hung = play("0 start STARTING spawn\n1 passed RUNNING\n2 failed RUNNING\n7 failed RUNNING kill")
    exited, _ = step(hung, Exited(-9), POLICY, 7.1, JITTER)
    assert exited.reason.code == "hung"
    started, _ = step(exited, TimerExpired(), POLICY, 8.0, JITTER)
    again, _ = step(started, Exited(3), POLICY, 8.1, JITTER)
    assert again.reason.code == "crashed"


def test_a_node_that_never_responded_is_not_reported_as_hung():
    silent = play("0 start STARTING spawn\n1 failed STARTING\n31 failed STARTING kill")
    assert step(silent, Exited(-9), POLICY, 31.1, JITTER)[0].reason.code == "start_timed_out"


def test_giving_up_names_the_last_failure():
    given_up = play(SCENARIOS["a node is given up after five starts in ten seconds"])
    assert given_up.reason == ("start_limit_reached", "gave up after 5 starts in 10 s: exit code 1")


def test_a_commanded_restart_leaves_no_reason():
    restarted = play(SCENARIOS["a start while stopping is a restart: it spawns once the node has exited"])
    assert restarted.reason == ("", "")


def test_commanded_restarts_are_not_counted():
    assert play(SCENARIOS["the backoff grows with every exit"]).restarts == 4
    assert play(SCENARIOS["a start while stopping is a restart: it spawns once the node has exited"]).restarts == 0


def test_the_next_deadline_is_known():
    assert play("0 start STARTING spawn\n1 passed RUNNING").deadline_s is None
    assert play("0 start STARTING spawn\n1 exit 1 BACKOFF").deadline_s == pytest.approx(1.075)
    assert play("0 start STARTING spawn\n1 stop STOPPING terminate").deadline_s == pytest.approx(5.0)


def test_one_slow_check_alone_does_not_make_a_node_hung():
    """The health checker may itself have been suspended."""
    node = NodeState(state=ProcessState.RUNNING)
    node, action = step(node, CheckFailed(60.0), RestartPolicy(hung_after_s=5.0), 100.0, JITTER)
    assert action is ProcessAction.NOTHING
    _, action = step(node, CheckFailed(1.0), RestartPolicy(hung_after_s=5.0), 103.0, JITTER)
    assert action is ProcessAction.KILL


def test_a_busy_node_has_twelve_times_as_long_to_respond():
    node = NodeState(state=ProcessState.RUNNING, unresponsive_since_s=0.0)
    actions = [step(node, CheckFailed(is_busy=True), POLICY, now_s, JITTER)[1] for now_s in (59.0, 60.0)]
    assert actions == [ProcessAction.NOTHING, ProcessAction.KILL]
