"""Each procedure of docs/how-to/incident-response.md locks out a thief who has already taken hold.

The commands come from the guide. Every test first shows that the thief's access works. The tests share a cluster
and run in order, and those that secure all users come last.
"""

import json
import re
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from functools import partial

import grpc
import httpx
import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from interbank import MandateTerms
from interbank.deadlines import deadlines
from interbank.v1 import activation_pb2, admin_pb2, api_key_pb2, passkey_pb2, payment_pb2
from nodes.rpc.context import PASSKEY_CREDENTIAL_KEY
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.declared_users import _declare_user
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import parse_declared
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support import webhooks
from tests.support.authenticator import Authenticator, read_challenge
from tests.support.databases import connect
from tests.support.guides import Reader
from tests.support.http_api import Customer
from tests.support.raw_grpc import CODE, audited, call, dial
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

GUIDE = (ROOT / "docs/how-to/incident-response.md").read_text()
SECTIONS = dict(re.findall(r"^##+ (.*)\n((?:(?!#).*\n)*)", GUIDE, re.MULTILINE))
FOOTHOLDS = {"session", "passkey", "API key", "mandate", "webhook endpoint", "activation link"}
REFUSALS = CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED, CODE.NOT_FOUND
NEW_PASSWORD = "plover-quince-Xylem"
BACKUP = "Respond to a stolen backup or commit log", "Secure all users"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    require_programs("jq")
    with RunningCluster(tmp_path_factory.mktemp("incident"), is_web=True) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write("second_approver: true\n")
        cluster.run("up")
        cluster.handle = ClusterHandle(ClusterFolder(cluster.folder))
        cluster.passwords = {name: f"{name}123" for name in ("alice", "bob", "charlie", "shop")}
        yield cluster


@pytest.fixture
def receiver(tmp_path):
    with webhooks.receiving(tmp_path / "requests") as receiver:
        yield receiver


def follow(cluster, *headings):
    """Run the commands of these sections, each of which an earlier one must link to. Return the last output."""
    reader, text = Reader(cluster), ""
    for heading in headings:
        assert not text or f"(#{heading.lower().replace(' ', '-')})" in text
        text += SECTIONS[heading]
        for block in re.findall(r"```console\n(.*?)```", SECTIONS[heading], re.DOTALL):
            reader.console(block)
    return reader.response


def browse(cluster, module, rpc, session="", device=None, **fields):
    """Make a call as the console does for any visitor. Return the response, or None if the gateway refuses."""
    request, response = (getattr(module, rpc.split("/")[1] + kind) for kind in ("Request", "Response"))
    metadata = [("authorization", f"Bearer {session}")] if session else []
    with dial(cluster, "console") as channel:
        method = channel.unary_unary(f"/interbank.v1.{rpc}", request.SerializeToString, response.FromString)
        send = partial(method, request(**fields), timeout=DEADLINE_S)
        try:
            return send(metadata=metadata)
        except grpc.RpcError as error:
            code, challenge = error.code(), read_challenge(error.trailing_metadata())
        if challenge:
            return send(metadata=[*metadata, (PASSKEY_CREDENTIAL_KEY, device.sign(challenge))])
    assert code in REFUSALS
    return None


def log_in(cluster, user):
    return ClusterHandle(cluster.handle.folder, cluster.passwords[user]).connect(user, retry=True)


def token_in(output):
    return re.search(r"/activate#(\w+)", output)[1]


def activate(cluster, output):
    """Set a password with the link that a command has printed, as its rightful user."""
    fields = {"token": token_in(output), "new_password": NEW_PASSWORD}
    cluster.passwords[browse(cluster, activation_pb2, "ActivationService/Activate", **fields).user] = NEW_PASSWORD


class Thief:
    """Uses a customer's password to gain all `FOOTHOLDS`, except for the link, which the thief intercepts."""

    def __init__(self, cluster, user, receiver):
        self.cluster, self.receiver, self.account = cluster, receiver, f"{user}@ICICI"
        self.browse, self.device = partial(browse, cluster), Authenticator(cluster.console_url)
        password = cluster.passwords[user]
        with log_in(cluster, "shop") as shop, log_in(cluster, user) as victim:
            terms = MandateTerms(per_charge_minor=90_000, per_period_minor=90_000, period="day")
            url = shop.create_payment_request("shop@HDFC", "1", "INR", mandate=terms).url
            self.mandate_id = victim.approve(url, self.account, grants_mandate=True, password=password).mandate_id

        session = self.browse(payment_pb2, "PaymentService/Login", user=user, password=password).token
        register = partial(self.browse, passkey_pb2, session=session, name="Phone")
        begun = register("PasskeyService/BeginPasskeyRegistration", origin=cluster.console_url, password=password)
        added = register("PasskeyService/AddPasskey", credential=self.device.create(begun.options))
        self.session = added.login.token

        key = {"name": "backdoor", "scopes": ["SCOPE_READ", "SCOPE_WEBHOOKS"]}
        self.key = self.browse(api_key_pb2, "ApiKeyService/CreateApiKey", self.session, self.device, **key)
        with self._api() as api:
            self.endpoint = api.register(receiver.url)
        self.link = token_in(cluster.run("user", "invite", user, "-o", "json").stdout)

    def footholds(self):
        """Try each of the `FOOTHOLDS`, and return those that work."""
        begun = self.browse(passkey_pb2, "PasskeyService/BeginPasskeyLogin", origin=self.device.origin)
        signature = self.device.sign(begun.challenge.options)
        with log_in(self.cluster, "shop") as shop, self._api() as api:
            status = api.get("/v1/payments").status_code
            assert status in (200, 401)
            works = {
                "session": self.browse(payment_pb2, "PaymentService/ListSessions", self.session),
                "passkey": self.browse(passkey_pb2, "PasskeyService/CompletePasskeyLogin", credential=signature),
                "API key": status == 200,
                "mandate": not shop.charge(self.mandate_id, "1", "INR").reason,
                "webhook endpoint": self._is_told(shop.pay("shop@HDFC", self.account, "0.01", "INR")),
                "activation link": self.browse(
                    activation_pb2, "ActivationService/CheckActivation", token=self.link
                ),
            }
        return {name for name, result in works.items() if result}

    def _api(self):
        api = Customer(self.cluster, "")
        api.headers["authorization"] = f"Bearer {self.key.secret}"
        return closing(api)

    def _is_told(self, payment):
        def is_delivered():
            return any(payment.payment_id in request["body"] for request in self.receiver.requests())

        suspension = {"action": "suspend-webhook-endpoint", "endpoint": self.endpoint["id"]}
        wait_until(lambda: is_delivered() or audited(self.cluster, **suspension), "a delivery or the suspension")
        return is_delivered()


@pytest.fixture
def take_over(cluster, receiver):
    def take_over(user):
        thief = Thief(cluster, user, receiver)
        assert thief.footholds() == FOOTHOLDS
        return thief

    return take_over


PRIVILEGED_CALLS = {
    "SBI": ("gateway", "RegistryService/GetDecisions"),
    "console": ("gateway", "AdminService/MatchUsers"),
    "api": ("gateway", "WebhookService/CheckEndpoint"),
    "operator": ("gateway", "AdminService/ListUsers"),
    "gateway": ("HDFC", "BankService/GetBalances"),
}


@pytest.fixture
def steal_key(cluster):
    """``steal_key(name)`` returns a function that says whether a node accepts the key as it was at the theft.

    The thief tries a connection that stays open, and a new connection for which the thief trusts the current CA.
    """
    folder = cluster.handle.folder

    def steal_key(name):
        (node, rpc), pair = (
            PRIVILEGED_CALLS[name],
            (folder.key(name).read_bytes(), folder.certificate(name).read_bytes()),
        )
        kept = stack.enter_context(dial(cluster, name, node))

        def is_accepted():
            with dial(cluster, name, node, pair) as fresh:
                return any(call(channel, rpc) not in refusals for channel in (kept, fresh))

        assert is_accepted()
        return is_accepted

    refusals = CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED, CODE.UNAVAILABLE
    with ExitStack() as stack:
        yield steal_key


@pytest.mark.ci
def test_a_secured_user_gets_the_account_back_without_the_thief(cluster, take_over):
    thief = take_over("alice")
    invitation = follow(cluster, "Secure a user whose credentials were stolen")
    assert thief.footholds() == set()
    activate(cluster, invitation)
    assert thief.footholds() == set()
    with Customer(cluster, "alice") as alice:
        assert alice.log_in(password=NEW_PASSWORD)
        assert alice.patch(thief.endpoint["path"], json={"enabled": True}).json()["code"] == "account_secured"


@pytest.mark.ci
def test_each_narrow_command_blocks_what_it_names(cluster, take_over):
    thief, remaining = take_over("charlie"), set(FOOTHOLDS)
    commands = dict(
        re.findall(r"\| (.*) \| `cluster (.*)` \|", SECTIONS["Block one user, key, mandate or account"])
    )
    values = {
        "NAME": "charlie",
        "KEY_ID": thief.key.api_key.id,
        "MANDATE_ID": thief.mandate_id,
        "ACCOUNT": thief.account,
    }

    def run(goal):
        cluster.run(*(values.get(word, word) for word in commands.pop(goal).split()))

    for goal, blocked in {
        "Replace an activation link that nobody has used yet": {"activation link"},
        "Revoke one API key": {"API key", "webhook endpoint"},
        "Revoke one mandate": {"mandate"},
        "Lock out a user temporarily": {"session", "passkey"},
    }.items():
        run(goal)
        remaining -= blocked
        assert thief.footholds() == remaining, goal
    run("Freeze an account")
    with log_in(cluster, "bob") as bob:
        assert bob.pay("bob@HDFC", thief.account, "1", "INR").reason
    assert not commands


@pytest.mark.ci
@pytest.mark.parametrize(
    ("heading", "names"),
    [
        ("The key of a bank or a client", ["SBI"]),
        ("The key of the console, the HTTP API or Envoy", ["console", "api"]),
        ("The gateway's TLS key", ["gateway"]),
    ],
)
def test_a_stolen_tls_key_is_refused_and_its_replacement_is_accepted(cluster, steal_key, heading, names):
    stolen = [steal_key(name) for name in names]
    follow(cluster, heading)
    assert all(steal_key(name)() for name in names)
    assert not any(is_accepted() for is_accepted in stolen)


@pytest.mark.ci
def test_envoy_is_exported_with_a_new_key_after_a_theft(tmp_path):
    with RunningCluster(tmp_path) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write("envoy: {address: pay.example.org:8443}\n")
        decline_safeguards(cluster.folder / "cluster.yaml")
        cluster.run("export", "envoy")
        key = cluster.folder / "envoy/proxy.key"
        stolen = key.read_bytes()
        follow(cluster, "Envoy's key")
        assert key.read_bytes() != stolen


def test_a_token_that_the_stolen_key_signed_is_refused(cluster):
    session = browse(cluster, payment_pb2, "PaymentService/Login", user="bob", password="bob123").token
    assert browse(cluster, payment_pb2, "PaymentService/ListSessions", session)
    follow(cluster, "The token signing key")
    assert not browse(cluster, payment_pb2, "PaymentService/ListSessions", session)


@pytest.mark.ci
def test_a_receiver_can_discard_the_secret_from_a_stolen_backup_at_once(cluster, receiver, tmp_path):
    with Customer(cluster, "bob") as bob:
        assert bob.log_in()
        endpoint = bob.register(receiver.url)
        cluster.run("backup", str(tmp_path / "backup"))
        with closing(connect(next(tmp_path.rglob("gateway.db")))) as database:
            [(stolen,)] = database.execute("SELECT secret FROM webhook_endpoint WHERE id = ?", [endpoint["id"]])
        now = datetime.now(UTC)
        forged = {
            "webhook-id": "evt_1",
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": Webhook(stolen).sign("evt_1", now, "{}"),
        }
        Webhook(endpoint["secret"]).verify("{}", forged)

        verifier = Webhook(bob.call("POST", f"{endpoint['path']}/rotate_secret")["secret"])
        bob.call("POST", f"{endpoint['path']}/test")
        wait_until(receiver.requests, "the test event")
        bob.delete(endpoint["path"])
    [genuine] = receiver.requests()
    verifier.verify(genuine["body"], genuine["headers"])
    with pytest.raises(WebhookVerificationError):
        verifier.verify("{}", forged)


@pytest.mark.ci
def test_apply_undoes_a_users_file_that_a_thief_sent_under_the_real_files_digest(cluster):
    config = cluster.handle.config
    users = sorted(parse_declared(config, config.users.read_text()), key=lambda user: user.name)
    forged = [_declare_user(user) for user in users if user.name != "eve"]
    with connect_gateway(config) as gateway:
        query = admin_pb2.ApplyBanksRequest(currency="INR", actor="thief", banks=[{"name": "HDFC"}], dry_run=True)
        digest = gateway.call(query, deadlines.slow_call_s).users_digest
        request = admin_pb2.ApplyUsersRequest(actor="thief", digest=digest, users=forged, is_last=True)
        request.mode, request.dry_run = admin_pb2.APPLY_MODE_OVERWRITE, True
        request.confirmed.extend(change.id for change in gateway.call(request, deadlines.slow_call_s).changes)
        request.dry_run = False
        gateway.call(request, deadlines.slow_call_s)
    assert [change["name"] for change in cluster.report("apply", "--yes")["changes"]] == ["eve"]


def test_a_thief_who_cracked_passwords_from_a_backup_is_locked_out(cluster, take_over):
    thief = take_over("bob")
    use_spare = partial(browse, cluster, payment_pb2, "PaymentService/Login", user="dave", password="dave123")
    assert use_spare()
    follow(cluster, *BACKUP)
    cluster.run("apply", "--yes")  # users.json still contains the cracked hashes.
    assert not use_spare()
    assert_locked_out(cluster, thief)


def assert_locked_out(cluster, thief):
    """Check that the thief has no access, both before and after the victim uses the new link."""
    path = cluster.folder / "links.jsonl"
    assert path.stat().st_mode & 0o077 == 0
    links = {json.loads(line)["user"]: line for line in path.read_text().splitlines()}
    for user in "shop", "bob":
        activate(cluster, links[user])
        assert thief.footholds() == set()
    assert httpx.get(f"{cluster.console_url}/login", trust_env=False, timeout=DEADLINE_S).is_success


def abuse_operators_key(cluster, directory, operator):
    """Add an operator and turn off the second approver. Return a function that says which of the two remain."""
    cluster.run("export", "operator", str(directory))
    config = directory / "cluster.yaml"
    config.write_text(config.read_text().replace("second_approver: true", "second_approver: false"))
    decline_safeguards(config)
    for command in ["apply", "--add-only"], ["user", "add", operator, "--role", "operator"]:
        cluster.run(*command, "-f", str(config), stdin=NEW_PASSWORD)

    def remains():
        login = browse(cluster, payment_pb2, "PaymentService/Login", user=operator, password=NEW_PASSWORD)
        return bool(login), bool(cluster.report("apply", "--add-only", "--dry-run")["changes"])

    assert remains() == (True, True)
    return remains


def test_a_thief_with_the_operators_key_keeps_no_user_and_no_setting(cluster, take_over, steal_key, tmp_path):
    thief, is_accepted = take_over("bob"), steal_key("operator")
    remains = abuse_operators_key(cluster, tmp_path / "stolen", "mallory")
    follow(cluster, "The operator's key", *BACKUP)
    assert not any([is_accepted(), *remains()])
    assert_locked_out(cluster, thief)


def test_a_thief_with_all_keys_keeps_nothing(cluster, take_over, steal_key, tmp_path):
    thief, stolen = take_over("bob"), {name: steal_key(name) for name in PRIVILEGED_CALLS}
    remains = abuse_operators_key(cluster, tmp_path / "stolen", "trudy")
    planted = str(tmp_path / "planted")
    cluster.run("backup", planted, "-f", str(tmp_path / "stolen/cluster.yaml"))
    hmac_keys = {path.read_bytes() for path in cluster.handle.folder.hmac_keys}

    follow(cluster, "Recover from the theft of all keys", *BACKUP)
    # The next section restarts the cluster, which would hide a connection that has stayed open until now.
    assert not [name for name, is_accepted in stolen.items() if is_accepted()]
    follow(cluster, "The key of the commit log or of the backups")
    assert not any(remains())
    assert_locked_out(cluster, thief)

    assert not hmac_keys & {path.read_bytes() for path in cluster.handle.folder.hmac_keys}
    cluster.run("down")
    assert "--unauthenticated" in cluster.run("restore", "--yes", planted, expect=1).stderr
