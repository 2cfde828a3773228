"""The shell, its outbox and the other commands with an API key in place of the password, on a real cluster."""

import json
import signal
import subprocess

import pytest

import interbank
from interbank import Outbox, OutboxState, PaymentOrder, new_payment_id
from interbank.api_keys import SCOPES
from orchestrator.config.paths import ClusterFolder
from tests.support.failpoints import held_at
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PAID, QUEUED = OutboxState.COMMITTED, OutboxState.NEVER_SENT


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("keys"), is_test=True, has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


@pytest.fixture
def outbox(cluster):
    path = ClusterFolder(cluster.folder).outbox
    path.unlink(missing_ok=True)
    return Outbox(path)


def create_key(cluster, *scopes, limit_minor=100_000):
    with cluster.client("alice") as alice:
        limit_minor = limit_minor if "pay" in scopes else None
        return alice.create_api_key("test", scopes, password="alice123", daily_limit_minor=limit_minor)


def revoke(cluster, new):
    with cluster.client("alice") as alice:
        alice.revoke_api_key(new.key.id)


def balance_minor(cluster):
    with cluster.client("alice") as alice:
        return alice.balances("ICICI").balances[0].available_minor


def shell(cluster, secret, *lines, options=(), expect=0):
    """Run lines as alice, and return all that the shell has printed."""
    words = [word for line in lines for word in ("-e", line)]
    done = cluster.run("shell", "-u", "alice", *options, *words, password=secret, expect=expect)
    return done.stdout + done.stderr


def queue(outbox, *amounts_minor):
    for amount_minor in amounts_minor:
        outbox.save("alice", PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", amount_minor, "INR"))


def states(outbox):
    return [item.state for item in outbox.items("alice")]


def test_the_menu_works_with_a_key_which_outlives_the_logout_and_is_written_nowhere(cluster, outbox, tmp_path):
    new = create_key(cluster, "read", "pay")
    (tmp_path / "key").write_text(f"{new.secret}\n")
    lines = "1\nalice\n3\nHDFC\n2\nbob@HDFC\n5\nICICI\nmenu\n4\n5\nlogin alice\nstatement\n"
    shown = cluster.run("shell", "--password-file", str(tmp_path / "key"), stdin=lines).stdout
    assert shown.count(new.key.id) >= 3, "both logins and the logout name the key"
    assert "Paid ₹5.00 to bob@HDFC" in shown
    files = [path for name in ("logs", "state") for path in (cluster.folder / name).rglob("*") if path.is_file()]
    assert [path for path in files if new.secret.encode() in path.read_bytes()] == []


def test_a_key_that_can_only_pay_pays_a_file(cluster, tmp_path):
    file, before = tmp_path / "wages.csv", balance_minor(cluster)
    file.write_text("payer,payee,amount\nalice@ICICI,bob@HDFC,3.01\nalice@ICICI,bob@HDFC,3.99\n")
    line, new = f"pay-file {file} id wages", create_key(cluster, "pay")
    assert "2 paid now" in shell(cluster, new.secret, line)
    assert "2 already paid" in shell(cluster, "alice123", line)
    assert before - balance_minor(cluster) == 700


def test_each_command_that_a_key_does_not_allow_gets_one_sentence_and_queues_nothing(cluster, outbox, tmp_path):
    (tmp_path / "a.csv").write_text("payer,payee,amount\nalice@ICICI,bob@HDFC,3\n")
    refusals = {
        **dict.fromkeys(["balance", "history", "statement", "watch", "payment x"], "scope read;"),
        "pay bob@HDFC 1 from ICICI id p": "scope pay;",
        "authorize bob@HDFC 1 from ICICI id q": "scope pay;",
        f"pay-file {tmp_path / 'a.csv'} id a": "scope pay;",
        "refund x id r": "scope refunds;",
        "request ls": "scope read or requests;",
        "mandate ls": "scope read or charge;",
        f"approve http://localhost/pay/{'a' * 43} from ICICI accept 1": "open the link in a browser",
        **dict.fromkeys(["key ls", "key create wider read", "sessions", "logout everywhere"], "use the console"),
        "password": "cannot change a password",
    }
    words = "shell", "-u", "alice", "--keep-going", "-o", "json"
    secret = create_key(cluster, "webhooks").secret
    done = cluster.run(*words, stdin="\n".join(refusals), password=secret, expect=1)
    errors = [json.loads(line)["error"] for line in done.stdout.splitlines()[1:]]
    for (line, expected), error in zip(refusals.items(), errors, strict=True):
        assert expected in error, line
    assert states(outbox) == []


def test_payments_queued_under_a_password_and_a_key_are_paid_once_under_another_key(cluster, outbox):
    first, reader = create_key(cluster, "pay"), create_key(cluster, "read")
    second, before = create_key(cluster, "pay", limit_minor=600), balance_minor(cluster)
    revoke(cluster, first)
    words = "shell", "-u", "alice", "-e", "pay bob@HDFC 10 from ICICI"
    with (
        held_at(ClusterFolder(cluster.folder).failpoint_file("gateway"), "gateway.pay.before-response") as is_held,
        cluster.begin(*words, password="alice123", stdout=subprocess.DEVNULL) as process,
    ):
        wait_until(is_held, "the commit")
        process.kill()
        cluster.run("chaos", "kill", "gateway")
    cluster.run("down")

    lines = "pay bob@HDFC 2 from ICICI id two", "pay bob@HDFC 4 from ICICI id four"
    shown = shell(cluster, first.secret, *lines, options=["--keep-going", "--wait=100ms"], expect=4)
    assert "Working offline" in shown
    cluster.run("up")
    assert "revoked: create a new one; the outbox keeps 3 queued" in shell(cluster, first.secret, "", expect=1)
    assert "3 still waiting" in shell(cluster, reader.secret, "outbox send", expect=4)
    assert (states(outbox), before - balance_minor(cluster)) == ([OutboxState.UNKNOWN, QUEUED, QUEUED], 1000)

    shell(cluster, second.secret, "outbox send")  # the first payment exceeds this key's limit, but is already paid
    assert (states(outbox), before - balance_minor(cluster)) == ([PAID] * 3, 1600)


def test_queued_payments_wait_for_the_daily_limit_but_a_new_one_is_declined(cluster, outbox):
    secret, before = create_key(cluster, "read", "pay", limit_minor=500).secret, balance_minor(cluster)
    assert "daily limit is exceeded" in shell(cluster, secret, "pay bob@HDFC 6 from ICICI", expect=3).lower()
    queue(outbox, 300, 300, 100)
    assert "2 still waiting, to be sent in this order: a queued payment of ₹3.00 exceeds the ₹2.00" in shell(
        cluster, secret, "balance"
    )
    repeat = f"pay bob@HDFC 3 from ICICI id {outbox.waiting('alice')[0].request.payment_id}"
    assert "Queued as" in shell(cluster, secret, repeat, expect=4)
    assert states(outbox) == [OutboxState.DECLINED, PAID, QUEUED, QUEUED]
    shell(cluster, "alice123", "outbox send")
    assert before - balance_minor(cluster) == 700


def test_the_librarys_outbox_stops_at_an_insufficient_key_and_continues_with_the_next(cluster, outbox):
    queue(outbox, 100, 100)
    with cluster.client("alice") as client:
        sender = interbank.OutboxSender(outbox, client, "alice")
        for scope, message, expected in [("read", "scope pay", QUEUED), ("pay", "may still pay today", PAID)]:
            client.use_api_key(create_key(cluster, scope, limit_minor=150).secret)
            with pytest.raises(interbank.DeliveryError, match=message):
                sender.deliver_all()
            assert states(outbox) == [expected, QUEUED]
        client.use_api_key(create_key(cluster, "pay", limit_minor=150).secret)
        sender.deliver_all()
        assert (states(outbox), client.daily_limit_left_minor()) == ([PAID, PAID], 50)


def test_watch_with_a_key_outlasts_a_killed_gateway(cluster):
    secret, log = create_key(cluster, "read").secret, cluster.folder / "logs" / "gateway.log"
    streams = log.read_text().count("WatchEvents")
    with cluster.begin("shell", "-u", "alice", "-e", "watch", password=secret, stdout=subprocess.PIPE) as process:
        try:
            wait_until(lambda: log.read_text().count("WatchEvents") > streams, "the stream")
            cluster.run("chaos", "kill", "gateway")
            wait_until(lambda: all(node.is_ready for node in cluster.nodes().values()), "all nodes ready")
            cluster.shell("bob", "pay alice@ICICI 1 from HDFC memo watched")
            assert any("watched" in line for line in process.stdout)
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 0
        finally:
            process.kill()


def test_the_benchmark_pays_with_a_key(cluster):
    new = create_key(cluster, *SCOPES)
    words = "bench", "--here", "--load", "one", "--load", "callers", "--callers", "2", "--for", "100ms"
    assert cluster.run(*words, password=new.secret).stdout.count("clean") == 2
