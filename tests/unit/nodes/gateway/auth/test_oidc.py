"""Logins at an OpenID provider, against one that lies."""

import asyncio
import hmac
import json
import ssl
import time
from base64 import b64encode, urlsafe_b64encode
from functools import partial
from urllib.parse import parse_qsl, urlsplit

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from interbank.names import PeerKind
from interbank.v1 import admin_pb2
from nodes.core.roles import Role
from nodes.gateway.auth import oidc
from nodes.rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from nodes.security import provider_client
from tests.support.credentials import Authority, encode_part
from tests.support.fake_provider import CLIENT_ID, fake_provider, public_jwk, rsa_key, sign
from tests.support.gateway.administered import BANKS, entry, hash_cheaply
from tests.support.gateway.enrolling import USERS
from tests.support.plain_ca import plain_ca

pytestmark = pytest.mark.slow

DISCOVERY = "/.well-known/openid-configuration"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"


@pytest.fixture
async def gateway(enrolling):
    await enrolling.enrol("HDFC", carol="1")
    await enrolling.enrol("ICICI", ivan="2")
    return enrolling


def unsigned(claims):
    return f"{encode_part({'alg': 'none'})}.{encode_part(claims)}."


def keyed_with_the_public_key(claims):
    key = rsa_key("first").public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signed = f"{encode_part({'alg': 'HS256', 'kid': 'first'})}.{encode_part(claims)}"
    return f"{signed}.{urlsafe_b64encode(hmac.digest(key, signed.encode(), 'sha256')).decode().rstrip('=')}"


def with_its_own_key(claims):
    return jwt.encode(claims, jwt.Key.load(rsa_key("forger"), "RS256"), "RS256", {"jwk": public_jwk("forger")})


def altered(claims):
    header, _, signature = sign(claims | {"sub": "2"}).split(".")
    return f"{header}.{encode_part(claims)}.{signature}"


async def test_an_enrolled_customer_logs_in_afresh_with_pkce_and_the_token_names_the_bank(gateway):
    begun = await gateway.begin("HDFC")
    asked = dict(parse_qsl(urlsplit(begun.authorization_url).query))
    assert {"prompt": "login", "max_age": "0", "code_challenge_method": "S256"}.items() <= asked.items()
    assert begun.ticket not in begun.authorization_url
    principal = gateway.authenticate(await gateway.complete(gateway.provider.log_in("HDFC", begun, "1")))
    assert (principal.user, principal.role) == ("carol", Role.CUSTOMER)
    assert jwt.decode(principal.bank_token, options={"verify_signature": False})["bank"] == "HDFC"


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [
        ({"encode": unsigned}, "is not signed with RS256"),
        ({"encode": keyed_with_the_public_key}, "is not signed with RS256"),
        (
            {"encode": partial(sign, key="forger", kid="first")},
            "signed",
        ),
        ({"encode": partial(sign, key="forger")}, "signed"),
        ({"encode": with_its_own_key}, "signed"),
        ({"encode": altered}, "signed"),
        ({"encode": lambda _: "a.b.c"}, "is malformed"),
        ({"encode": lambda claims: sign([claims])}, "is malformed"),
        ({"padding": "x" * 70_000}, "is malformed"),
        ({"encode": lambda _: "a.b.c.d.e"}, "is encrypted"),
        ({"iss": "https://other.example"}, "is from another issuer"),
        ({"aud": "other"}, "is for another client"),
        ({"aud": [CLIENT_ID, "other"]}, "is for another client"),
        ({"aud": [CLIENT_ID, "other"], "azp": "other"}, "was issued to another client"),
        ({"aud": ["other"], "azp": CLIENT_ID}, "is for another client"),
        ({"aud": f"{CLIENT_ID}-other", "azp": CLIENT_ID}, "is for another client"),
        ({"aud": None}, "is for another client"),
        ({"azp": "other"}, "was issued to another client"),
        ({"exp": 1_000_000_000}, "has expired"),
        ({"exp": None}, "has expired"),
        ({"exp": "never"}, "has expired"),
        ({"iat": 2**33}, "is not valid yet"),
        ({"nbf": 2**33}, "is not valid yet"),
        ({"nonce": "other"}, "belongs to another login"),
        ({"nonce": None}, "belongs to another login"),
        ({"auth_time": int(time.time()) - 120}, "does not show that you have just logged in"),
        ({"auth_time": None}, "does not show that you have just logged in"),
        ({"sub": 1}, "has no valid subject"),
        ({"sub": "1\0"}, "has no valid subject"),
    ],
)
async def test_a_wrong_id_token_starts_no_session_and_the_error_says_why(gateway, wrong, problem):
    with pytest.raises(Unauthenticated, match=f"ID token.*HDFC.*{problem}"):
        await gateway.log_in("HDFC", "1", **wrong)
    assert not await gateway.administered.store.sessions()


@pytest.mark.parametrize(
    ("algorithm", "key"),
    [
        ("PS256", rsa_key("first")),
        ("ES256", ec.generate_private_key(ec.SECP256R1())),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
        ("RS512", rsa_key("first")),
        ("ES384", ec.generate_private_key(ec.SECP384R1())),
        ("ES512", ec.generate_private_key(ec.SECP521R1())),
        ("EdDSA", ed448.Ed448PrivateKey.generate()),
    ],
)
async def test_the_other_asymmetric_algorithms_work_among_keys_that_are_unusable(gateway, algorithm, key):
    published = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
    unusable = [
        None,
        "",
        {},
        {"kty": []},
        {"kty": "AKP", "alg": "ML-DSA-44"},
        {"crv": published.get("crv")},
        {"kty": published["kty"], "crv": published.get("crv"), "n": 1, "e": "", "x": []},
    ]
    gateway.provider.documents["/keys"] = {"keys": [*unusable, published]}
    token = await gateway.log_in(
        "HDFC", "1", encode=lambda claims: jwt.encode(claims, jwt.Key.load(key, algorithm))
    )
    assert gateway.authenticate(token).user == "carol"


@pytest.mark.filterwarnings("ignore:The RSA key is 1024 bits")
async def test_a_weak_key_signs_nothing(gateway):
    gateway.provider.documents["/keys"] = {"keys": [public_jwk("weak")]}
    with pytest.raises(Unauthenticated, match="signed"):
        await gateway.log_in(
            "HDFC", "1", encode=lambda claims: jwt.encode(claims, jwt.Key.load(rsa_key("weak"), "RS256"))
        )


async def test_a_provider_logs_in_only_its_own_users_although_all_have_the_same_issuer(gateway):
    await gateway.administered.change("dave", subject="3")
    for provider, subject in ("HDFC", "2"), ("HDFC", "3"), ("HDFC", "alice"), ("staff", "1"):
        with pytest.raises(Unauthenticated, match="are not a user here"):
            await gateway.log_in(provider, subject, email="ivan", preferred_username="ivan")
    await gateway.enrol("HDFC", mallory="3")
    assert gateway.authenticate(await gateway.log_in("HDFC", "3"))[:2] == ("mallory", Role.CUSTOMER)
    assert gateway.authenticate(await gateway.log_in("staff", "3"))[:2] == ("dave", Role.OPERATOR)


async def test_a_login_is_accepted_once_even_if_it_races_or_the_gateway_fails_over(gateway):
    request, unused = [gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1") for _ in range(2)]
    results = await asyncio.gather(*(gateway.complete(request) for _ in range(4)), return_exceptions=True)
    assert sum("has been used already" in str(each) for each in results) == 3
    await gateway.start()
    for each in request, unused:
        with pytest.raises(Unauthenticated, match="was interrupted"):
            await gateway.complete(each)
    with pytest.raises(Unauthenticated, match="belongs to another login"):
        await gateway.log_in("HDFC", "1", encode=lambda _: gateway.provider.codes[request.code][1])
    assert len(await gateway.administered.store.sessions()) == 1


async def test_a_full_memory_of_used_logins_refuses_only_that_provider(gateway, monkeypatch):
    monkeypatch.setattr(oidc, "_USED_TICKETS_MAX", 1)
    await gateway.log_in("HDFC", "1")
    with pytest.raises(ResourceExhausted):
        await gateway.log_in("HDFC", "1")
    await gateway.log_in("ICICI", "2")


@pytest.mark.parametrize(
    ("field", "value", "problem"),
    [
        ("provider", "ICICI", "was not started here"),
        ("redirect_uri", "https://pay.example/login/ICICI/callback", "was not started here"),
        ("ticket", "", "was not started here"),
        ("state", "é", "does not belong to the login that this browser started"),
        ("issuer", "https://other.example", "did not come from the login provider of HDFC"),
    ],
)
async def test_the_code_of_a_mixed_up_response_is_sent_to_nobody(gateway, field, value, problem):
    request = gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1")
    setattr(request, field, value)
    with pytest.raises(Unauthenticated, match=problem):
        await gateway.complete(request)
    assert "/token" not in [path for path, _, _ in gateway.provider.requests]


async def test_a_provider_that_promises_to_name_itself_must_do_so(gateway):
    gateway.provider.discovery["authorization_response_iss_parameter_supported"] = True
    with pytest.raises(Unauthenticated, match="the login response did not come from"):
        await gateway.log_in("HDFC", "1")


async def test_a_stolen_code_is_useless_with_another_ticket(gateway):
    stolen, own = [gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1") for _ in range(2)]
    own.code = stolen.code
    with pytest.raises(Unauthenticated, match="does not accept the authorization code"):
        await gateway.complete(own)


async def test_a_ticket_expires(gateway):
    request = gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1")
    gateway.administered.clock.now_s += 600
    with pytest.raises(Unauthenticated, match="more than 10 minutes"):
        await gateway.complete(request)


async def test_keys_are_cached_and_follow_a_rotation_but_unknown_ones_cause_no_flood(gateway):
    provider, clock = gateway.provider, gateway.administered.clock
    await gateway.log_in("HDFC", "1")
    for _ in range(3):
        with pytest.raises(Unauthenticated):
            await gateway.log_in("HDFC", "1", encode=partial(sign, key="second"))
    assert [path for path, _, _ in provider.requests if path != "/token"] == [DISCOVERY, "/keys"]
    provider.documents["/keys"] = {"keys": [public_jwk("second")]}
    clock.now_s += 2
    await gateway.log_in("HDFC", "1", encode=partial(sign, key="second"))
    provider.documents["/keys"] = {"keys": []}
    clock.now_s += 300
    with pytest.raises(Unauthenticated, match="signed"):
        await gateway.log_in("HDFC", "1", encode=partial(sign, key="second"))


@pytest.mark.parametrize(
    ("path", "document", "problem"),
    [
        (DISCOVERY, {"issuer": "https://other.example"}, "reports an issuer that differs"),
        (DISCOVERY, {"token_endpoint": "http://10.0.0.1/token"}, "lists an endpoint that is not"),
        (DISCOVERY, {"authorization_endpoint": "javascript://localhost/%0aalert(1)"}, "lists an endpoint that"),
        (DISCOVERY, {"jwks_uri": "https://localhost:1/keys"}, "cannot be reached"),
        (DISCOVERY, {"jwks_uri": "https://a..b/keys"}, "cannot be reached"),
        (DISCOVERY, {"jwks_uri": "https://xn--/keys"}, "cannot be reached"),
        (DISCOVERY, {"jwks_uri": 1}, "has sent an invalid discovery document"),
        (DISCOVERY, 302, "has returned HTTP status 302"),
        pytest.param("/keys", b" " * 270_000, "has sent more than 256 KiB", id="long"),
        pytest.param("/keys", b'{"keys": [{"a":' + b"[" * 60_000, "has sent an invalid key set", id="deep"),
        ("/token", bytearray(b"nonsense\r\n\r\n"), "has sent no valid HTTP response"),
        ("/token", bytearray(), "has sent no valid HTTP response"),
        ("/token", b"\xff", "has sent an invalid token response"),
        ("/token", {}, "has sent no ID token"),
    ],
)
async def test_a_provider_that_sends_nonsense_is_unavailable(gateway, path, document, problem):
    is_change = path == DISCOVERY and isinstance(document, dict)
    gateway.provider.documents[path] = gateway.provider.discovery | document if is_change else document
    with pytest.raises(Unavailable, match=f"^the login provider of HDFC {problem}"):
        await gateway.log_in("HDFC", "1")


@pytest.mark.parametrize(
    "response", [b"HTTP/1.1 100\r\n\r\n" * 60_000, CHUNKED + b"1\r\n \r\n" * 60_000], ids=["interim", "chunks"]
)
async def test_a_response_in_countless_pieces_does_not_occupy_the_event_loop(gateway, response):
    gateway.provider.documents[DISCOVERY] = bytearray(response)
    with pytest.raises(Unavailable, match="pieces"):
        await gateway.begin("HDFC")


async def test_a_response_may_be_chunked_and_follow_an_interim_one(gateway):
    body = json.dumps(gateway.provider.discovery).encode()
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in (body[:9], body[9:], b""))
    gateway.provider.documents[DISCOVERY] = bytearray(b"HTTP/1.1 103 Early Hints\r\n\r\n" + CHUNKED + chunks)
    await gateway.log_in("HDFC", "1")


async def test_a_stalled_provider_delays_only_its_own_logins(gateway, monkeypatch):
    with fake_provider() as stalled:
        stalled.may_respond.clear()
        await gateway.declare(ICICI={"issuer": stalled.issuer})
        monkeypatch.setattr(provider_client, "TIMEOUT_S", 600)
        monkeypatch.setattr("nodes.rpc.fair_queue.WAITING_MAX", 1)
        waiting = [asyncio.create_task(gateway.begin("ICICI")) for _ in range(10)]
        with pytest.raises(ResourceExhausted):
            await waiting.pop()
        await gateway.log_in("HDFC", "1")
        await gateway.administered.log_in("alice")
        assert not any(each.done() for each in waiting)
        for each in waiting:
            each.cancel()
        await asyncio.wait(waiting)
        monkeypatch.setattr(provider_client, "TIMEOUT_S", 0.05)
        with pytest.raises(Unavailable, match="did not respond"):
            await gateway.begin("ICICI")


async def test_a_provider_may_have_a_plain_ca(gateway, tmp_path):
    ca, tls = plain_ca(tmp_path)
    with fake_provider(tls) as provider:
        await gateway.declare(HDFC={"issuer": provider.issuer, "ca": ca.read_text()})
        assert (await gateway.begin("HDFC")).authorization_url.startswith(f"{provider.issuer}/auth?")


async def test_the_certificate_of_a_provider_is_verified_with_its_name(gateway, tmp_path):
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files = authority.leaf(authority.identity(PeerKind.GATEWAY))
    tls.load_cert_chain(files.certificate, files.key)
    with fake_provider(tls) as provider:
        await gateway.declare(HDFC={"issuer": provider.issuer})
        with pytest.raises(Unavailable, match="TLS certificate that is not trusted"):
            await gateway.begin("HDFC")
        await gateway.declare(HDFC={"issuer": provider.issuer, "ca": files.ca.read_text()})
        assert (await gateway.begin("HDFC")).authorization_url.startswith(f"{provider.issuer}/auth?")
        provider.discovery["jwks_uri"] = f"{gateway.provider.issuer}/keys"
        gateway.administered.clock.now_s += 300
        with pytest.raises(Unavailable, match="not an https URL"):
            await gateway.begin("HDFC")


async def test_the_secret_goes_only_to_its_provider_and_into_no_record(gateway):
    await gateway.declare(HDFC={"client_secret": "hunter2"})
    await gateway.start()
    await gateway.log_in("HDFC", "1")
    assert gateway.provider.requests[-2][1] == f"Basic {b64encode(b'payments:hunter2').decode()}"
    await gateway.log_in("ICICI", "2")
    _, authorization, form = gateway.provider.requests[-2]
    assert (authorization, form["client_id"], form.get("client_secret")) == ("", CLIENT_ID, None)
    records = await gateway.administered.store.registry.changes(), gateway.administered.audit.mock_calls
    assert "hunter2" not in str(records)


@pytest.mark.parametrize(
    "wrong",
    [
        {"HDFC": {"issuer": "http://id.example"}},
        {"HDFC": {"issuer": "https://user:password@id.example"}},
        {"HDFC": {"client_id": ""}},
        {"HDFC": {"ca": "nonsense"}},
        {"HDFC": {"discovery_url": "http://id.example/discovery"}},
        {"HDFC": {"scopes": ["email profile"]}},
        {"HDFC": {"fresh_login": "sometimes"}},
        {"AXIS": {}},
    ],
)
async def test_an_invalid_provider_is_not_applied(gateway, wrong):
    with pytest.raises(InvalidArgument, match=r"^providers"):
        await gateway.declare(**wrong)


async def test_an_api_key_needs_a_recent_login_and_is_tied_to_the_bank_too(gateway):
    token = await gateway.log_in("HDFC", "1")
    principal = gateway.authenticate(await gateway.create_key(token))
    assert jwt.decode(principal.bank_token, options={"verify_signature": False})["bank"] == "HDFC"
    gateway.administered.clock.now_s += 301
    with pytest.raises(PermissionDenied, match="a login within the last 5 minutes"):
        await gateway.create_key(token)


@pytest.mark.parametrize(
    "end",
    [
        lambda gateway: gateway.remove("HDFC", "carol"),
        lambda gateway: gateway.administered.change("carol", is_disabled=True),
        lambda gateway: gateway.declare(HDFC=None),
        lambda gateway: gateway.declare(HDFC={"issuer": "https://other.example"}),
        lambda gateway: gateway.declare(HDFC={"subject_claim": "oid"}),
        lambda gateway: gateway.relink("HDFC", carol=("1", "9")),
        lambda gateway: gateway.declare({"ICICI": BANKS["ICICI"]}),
    ],
    ids=["removed", "disabled", "no provider", "another issuer", "another claim", "relinked", "no bank"],
)
async def test_sessions_and_keys_end_with_the_enrolment_the_provider_or_the_bank(gateway, end):
    token, other = await gateway.log_in("HDFC", "1"), await gateway.log_in("ICICI", "2")
    key, begun = (
        await gateway.create_key(token),
        gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1"),
    )
    await end(gateway)
    for credential in token, key:
        with pytest.raises(Unauthenticated):
            gateway.authenticate(credential)
    with pytest.raises((Unauthenticated, NotFound)):
        await gateway.complete(begun)
    await gateway.declare()
    await gateway.start()
    assert gateway.authenticate(other).user == "ivan"
    with pytest.raises(Unauthenticated):
        gateway.authenticate(token)


async def test_an_operator_with_a_subject_has_no_password_by_any_way(gateway):
    admin = gateway.administered
    await admin.log_in("dave")
    assert (await admin.change("dave", subject="3")).sessions == 0
    await admin.apply_page(USERS)
    with pytest.raises(Unauthenticated):
        await admin.log_in("dave")
    with pytest.raises(FailedPrecondition, match="both a subject and a password"):
        await admin.change("dave", password_hash=hash_cheaply("dave123"))
    with pytest.raises(FailedPrecondition, match="both a subject and a password"):
        await admin.apply_page([USERS[0], entry("dave", Role.OPERATOR)])
    await admin.change("dave", subject="")
    with pytest.raises(Unauthenticated):
        await admin.log_in("dave")


async def test_the_provider_for_staff_is_for_no_customer_and_a_subject_for_one_user(gateway):
    admin = gateway.administered
    await admin.add("grace", role=Role.AUDITOR, password_hash="", subject="3")
    assert gateway.authenticate(await gateway.log_in("staff", "3"))[:2] == ("grace", Role.AUDITOR)
    for change, problem in [
        (admin.change("dave", subject="3"), "already belongs to grace"),
        (admin.change("alice", subject="4"), "the role customer"),
        (admin.change("grace", role=Role.CUSTOMER), "the role customer"),
        (admin.add("heidi", password_hash="", subject="4"), "the role customer"),
    ]:
        with pytest.raises(FailedPrecondition, match=problem):
            await change


async def test_the_console_cannot_find_the_users_without_a_password(gateway):
    request = admin_pb2.MatchUsersRequest(candidates=[{"name": "carol"}])
    assert not (await gateway.administered.call("MatchUsers", request)).users


async def test_the_network_error_of_an_unreachable_provider_is_kept_for_the_log(gateway):
    gateway.provider.documents[DISCOVERY] = gateway.provider.discovery | {"jwks_uri": "https://localhost:1/keys"}
    with pytest.raises(Unavailable) as raised:
        await gateway.log_in("HDFC", "1")
    assert ("Errno" in raised.value.cause, "Errno" in raised.value.message) == (True, False)
