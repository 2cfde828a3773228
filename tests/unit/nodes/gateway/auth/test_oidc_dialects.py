"""Logins at providers that differ within the specification, or beyond it. Each is imitated from public reports."""

import json
import time
from base64 import b64decode, b64encode
from urllib.parse import parse_qsl, unquote_plus, urlsplit

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519
from jwt.algorithms import OKPAlgorithm
from jwt.utils import base64url_decode, base64url_encode

from interbank.v1 import admin_pb2
from nodes.rpc.errors import FailedPrecondition, PermissionDenied, Unauthenticated, Unavailable
from tests.support.fake_provider import CLIENT_ID, fake_provider, public_jwk, rsa_key
from tests.support.gateway.enrolling import CONSOLE

pytestmark = pytest.mark.slow

DISCOVERY = "/.well-known/openid-configuration"
SECRET = "z/t+Z 9:%41&=~" + "x" * 300
EMAIL = "carol@example.org"


@pytest.fixture
async def gateway(enrolling):
    await enrolling.enrol("HDFC", carol="1")
    return enrolling


async def user_after_login(gateway, subject="1", **changes):
    return gateway.authenticate(await gateway.log_in("HDFC", subject, **changes)).user


def basic_credentials(authorization):
    return b64decode(authorization.removeprefix("Basic ")).decode().split(":", 1)


def only_basic(authorization, form):
    return [*map(unquote_plus, basic_credentials(authorization))] == [
        CLIENT_ID,
        SECRET,
    ] and "client_id" not in form


def only_post(authorization, form):
    return (authorization, form.get("client_id"), form.get("client_secret")) == ("", CLIENT_ID, SECRET)


def forgets_to_decode_basic(authorization, form):
    return basic_credentials(authorization) == [CLIENT_ID, SECRET] or only_post(authorization, form)


@pytest.mark.parametrize("accepts", [only_basic, only_post, forgets_to_decode_basic])
@pytest.mark.parametrize(
    "listed", [None, ["client_secret_post"], ["client_secret_basic", "client_secret_post"]], ids=str
)
async def test_the_method_that_the_client_may_use_is_found_and_remembered(gateway, accepts, listed):
    provider = gateway.provider
    provider.accepts_client, provider.discovery["token_endpoint_auth_methods_supported"] = accepts, listed
    await gateway.declare(HDFC={"client_secret": SECRET})
    assert await user_after_login(gateway) == "carol"
    provider.requests.clear()
    assert await user_after_login(gateway) == "carol"
    assert len(provider.requests) == 1


async def test_a_refused_code_is_not_sent_again_and_a_wrong_secret_is_named(gateway):
    await gateway.declare(HDFC={"client_secret": "wrong"})
    request = gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1")
    request.code = "unknown"
    with pytest.raises(Unauthenticated, match="authorization code"):
        await gateway.complete(request)
    assert [path for path, _, _ in gateway.provider.requests].count("/token") == 1
    gateway.provider.documents["/token"] = bytearray(b"HTTP/1.1 401 No\r\n\r\nUnauthorized")
    with pytest.raises(Unauthenticated, match="client ID or secret"):
        await gateway.log_in("HDFC", "1")


@pytest.mark.parametrize(
    "claims",
    [{"aud": ["project", CLIENT_ID, "sibling"], "azp": CLIENT_ID}, {"groups": ["x" * 36] * 1000}],
    ids=["further audiences", "many groups"],
)
async def test_a_token_may_have_more_than_the_cluster_needs(gateway, claims):
    assert await user_after_login(gateway, **claims) == "carol"


async def test_a_code_may_be_long(gateway):
    request = gateway.provider.log_in("HDFC", await gateway.begin("HDFC"), "1")
    gateway.provider.codes["+/=" * 3000], request.code = gateway.provider.codes[request.code], "+/=" * 3000
    assert gateway.authenticate(await gateway.complete(request)).user == "carol"


@pytest.mark.parametrize(
    ("path", "discovery_path"),
    [("/", ""), ("/realms/bank", ""), ("/application/o/pay/", ""), ("/tenant/v2.0/", f"/b2c{DISCOVERY}?p=signin")],
)
async def test_the_issuer_may_have_a_path_and_its_document_another_url(enrolling, path, discovery_path):
    provider, origin = enrolling.provider, enrolling.provider.issuer
    provider.issuer = provider.discovery["issuer"] = origin + path
    provider.documents[discovery_path or path.rstrip("/") + DISCOVERY] = provider.documents.pop(DISCOVERY)
    await enrolling.declare(HDFC={"discovery_url": discovery_path and origin + discovery_path})
    await enrolling.enrol("HDFC", carol="1")
    assert await user_after_login(enrolling) == "carol"


async def test_a_document_at_another_url_must_still_name_the_issuer(gateway):
    with fake_provider() as other:
        await gateway.declare(HDFC={"discovery_url": other.issuer + DISCOVERY})
        with pytest.raises(Unavailable, match="issuer"):
            await gateway.begin("HDFC")


async def test_endpoints_may_be_on_other_hosts_and_have_a_query_and_further_scopes_are_requested(gateway):
    await gateway.declare(HDFC={"scopes": ["openid", "email", "urn:bank:pay"]})
    with fake_provider() as other:
        other.codes, origin = gateway.provider.codes, other.issuer.replace("localhost", "127.0.0.1")
        gateway.provider.discovery |= {
            "authorization_endpoint": "https://login_1.example/auth?p=signin",
            "token_endpoint": f"{origin}/token?p=signin",
            "jwks_uri": f"{origin}/keys?appid=1",
            "authorization_response_iss_parameter_supported": None,
        }
        asked = dict(parse_qsl(urlsplit((await gateway.begin("HDFC")).authorization_url).query))
        assert (asked["p"], asked["scope"]) == ("signin", "openid email urn:bank:pay")
        assert await user_after_login(gateway) == "carol"
        assert [path for path, _, _ in other.requests] == ["/token?p=signin", "/keys?appid=1"]


def with_members(name, **changes):
    return {member: value for member, value in (public_jwk(name) | changes).items() if value != "absent"}


@pytest.mark.parametrize(
    ("header", "changes"),
    [
        ({"kid": "first"}, {"kid": "absent"}),
        ({}, {}),
        ({"kid": ""}, {"alg": None, "use": "", "crv": None, "key_ops": "absent"}),
        ({"kid": "first"}, {"n": b64encode(b"\0" + base64url_decode(public_jwk("first")["n"])).decode()}),
    ],
    ids=["key without kid", "token without kid", "empty members", "padded modulus"],
)
async def test_the_key_is_found_among_many_however_little_describes_it(gateway, header, changes):
    others = [with_members("second", kid=str(number)) for number in range(7)]
    others += [with_members("second", use="enc", kid="absent")] * 20
    gateway.provider.documents["/keys"] = {"keys": [*others, with_members("first", **changes)]}

    def encode(claims):
        return jwt.encode(claims, jwt.Key.load(rsa_key("first"), "RS256"), "RS256", header)

    assert await user_after_login(gateway, encode=encode) == "carol"


@pytest.mark.parametrize("changes", [{"use": "enc"}, {"key_ops": ["encrypt"]}, {"alg": "PS256"}], ids=str)
async def test_a_key_for_another_purpose_signs_nothing(gateway, changes):
    gateway.provider.documents["/keys"] = {"keys": [with_members("first", **changes)]}
    with pytest.raises(Unauthenticated, match="not signed with any of the provider's published keys"):
        await gateway.log_in("HDFC", "1")


async def test_eddsa_may_have_its_newer_name(gateway):
    key = ed25519.Ed25519PrivateKey.generate()
    gateway.provider.documents["/keys"] = {"keys": [OKPAlgorithm.to_jwk(key.public_key(), as_dict=True)]}

    def encode(claims):
        signed = b".".join(base64url_encode(json.dumps(part).encode()) for part in ({"alg": "Ed25519"}, claims))
        return b".".join([signed, base64url_encode(key.sign(signed))]).decode()

    assert await user_after_login(gateway, encode=encode) == "carol"


# -- fresh logins ---------------------------------------------------------------


async def test_an_assumed_fresh_login_may_lack_auth_time_but_not_contradict_the_assumption(gateway):
    await gateway.enrol("ICICI", ivan="2")
    await gateway.declare(HDFC={"fresh_login": "assumed"})
    await gateway.create_key(await gateway.log_in("HDFC", "1", auth_time=None))
    await gateway.log_in("HDFC", "1", auth_time=int(time.time()) - 300)
    for bank, subject, auth_time in ("HDFC", "1", int(time.time()) - 3600), ("ICICI", "2", None):
        with pytest.raises(Unauthenticated, match="does not show that you have just logged in"):
            await gateway.log_in(bank, subject, auth_time=auth_time)


@pytest.mark.parametrize("auth_time", [None, 1_000_000_000])
async def test_a_provider_that_reuses_its_session_logs_users_in_but_never_afresh(gateway, auth_time):
    await gateway.declare(HDFC={"fresh_login": "never"})
    token = await gateway.log_in("HDFC", "1", auth_time=auth_time)
    assert gateway.authenticate(token).user == "carol"
    with pytest.raises(PermissionDenied, match="which your login provider cannot confirm"):
        await gateway.create_key(token)
    carol = CONSOLE._replace(principal=gateway.authenticate(token))
    assert not gateway.administered.access.step_up.is_login_fresh(carol)


# -- the subject claim ----------------------------------------------------------


@pytest.mark.parametrize("value", ["7", 7], ids=repr)
async def test_another_claim_takes_the_place_of_sub(enrolling, value):
    await enrolling.declare(HDFC={"subject_claim": "oid"})
    await enrolling.enrol("HDFC", carol="7")
    assert await user_after_login(enrolling, "pairwise", oid=value) == "carol"
    for wrong in None, "", ["7"], True:
        with pytest.raises(Unauthenticated, match="has no valid oid claim"):
            await enrolling.log_in("HDFC", "7", oid=wrong)


@pytest.mark.parametrize(
    ("verified", "is_assumed", "is_accepted"),
    [
        (True, False, True),
        ("true", False, True),
        (None, False, False),
        ("false", False, False),
        (None, True, True),
        (False, True, False),
    ],
)
async def test_an_email_address_must_be_verified(enrolling, verified, is_assumed, is_accepted):
    await enrolling.declare(HDFC={"subject_claim": "email", "assume_verified": is_assumed})
    await enrolling.enrol("HDFC", carol=EMAIL)
    login = user_after_login(enrolling, email=EMAIL, email_verified=verified)
    if is_accepted:
        assert await login == "carol"
    else:
        with pytest.raises(Unauthenticated, match="that your email has been verified"):
            await login


async def test_a_claim_that_the_token_lacks_comes_from_the_userinfo_of_the_same_person(enrolling):
    provider = enrolling.provider
    provider.discovery["userinfo_endpoint"] = f"{provider.issuer}/me"
    provider.documents["/me"] = {"sub": "1", "email": EMAIL, "email_verified": True}
    await enrolling.declare(HDFC={"subject_claim": "email"})
    await enrolling.enrol("HDFC", carol=EMAIL)
    assert await user_after_login(enrolling) == "carol"
    assert provider.requests[-1][:2] == ("/me", "Bearer access")
    with pytest.raises(Unavailable, match="UserInfo claims for a different user"):
        await enrolling.log_in("HDFC", "2")
    provider.documents["/me"] = {"sub": "1", "email_verified": True}
    with pytest.raises(Unauthenticated, match="no valid email claim"):
        await enrolling.log_in("HDFC", "1", email=EMAIL)


async def test_after_a_change_of_claim_an_old_subject_logs_nobody_in_until_the_bank_relinks(gateway):
    await gateway.administered.change("dave", subject="1")
    await gateway.declare(HDFC={"subject_claim": "nickname"}, staff={"subject_claim": "nickname"})
    for provider in "HDFC", "staff":
        with pytest.raises(Unauthenticated, match="user") as refusal:
            await gateway.log_in(provider, "mallory", nickname="1")
        assert refusal.value.audit_fields == {"provider": provider, "claim": "nickname", "subject": "1"}
    with pytest.raises(FailedPrecondition, match="under another claim"):
        await gateway.enrol("HDFC", carol="1")
    [carol] = await gateway.relink("HDFC", carol=("1", "caz"))
    assert (carol.claim, carol.subject) == ("nickname", "caz")
    assert await user_after_login(gateway, nickname="caz") == "carol"


# -- the test that `doctor` asks for --------------------------------------------


async def check(gateway, **changes):
    provider = {"name": "HDFC", "issuer": gateway.provider.issuer, "client_id": CLIENT_ID} | changes
    request = admin_pb2.CheckProviderRequest(provider=provider, redirect_uris=["https://pay.example/callback"])
    return await gateway.administered.call("CheckProvider", request)


async def test_a_sound_provider_has_no_findings_and_the_check_tells_whether_its_settings_are_in_force(gateway):
    gateway.provider.accepts_client = only_post
    await gateway.declare(HDFC={"client_secret": SECRET})
    assert await check(gateway, client_secret=SECRET) == admin_pb2.CheckProviderResponse(is_applied=True)
    assert not (await check(gateway, client_secret=SECRET, scopes=["email"])).is_applied
    wrong = await check(gateway, client_secret="wrong")
    [finding] = wrong.findings
    assert (wrong.is_applied, finding.is_fatal, "client_secret_file" in finding.advice) == (False, True, True)


@pytest.mark.parametrize(
    ("path", "document", "is_fatal", "advice"),
    [
        (DISCOVERY, 404, True, "set `discovery_url`"),
        (DISCOVERY, {"issuer": "https://id.example/"}, True, "if https://id.example/ is the correct issuer"),
        (DISCOVERY, {"issuer": "https://id.example/{tenantid}"}, True, "your own tenant"),
        (DISCOVERY, {"issuer": "\x1b[2J"}, True, "your own tenant"),
        (DISCOVERY, {"token_endpoint": "http://id.example/token"}, True, "X-Forwarded-Proto"),
        (DISCOVERY, {"token_endpoint": "http://localhost:1/token"}, True, "outgoing_proxy"),
        (DISCOVERY, {"id_token_signing_alg_values_supported": ["HS256"]}, True, "a signing key"),
        (DISCOVERY, {"code_challenge_methods_supported": ["plain"]}, False, "enable PKCE"),
        (DISCOVERY, {"claims_supported": ["sub"]}, False, "`fresh_login`"),
        ("/keys", {}, True, "a signing key"),
        ("/keys", {"keys": [public_jwk("weak")]}, True, "2,048 bits"),
        ("/auth", 400, False, "register the redirect URI https://pay.example/callback"),
    ],
)
async def test_the_check_says_what_to_do_about_each_mistake(gateway, path, document, is_fatal, advice):
    is_change = path == DISCOVERY and isinstance(document, dict)
    gateway.provider.documents[path] = gateway.provider.discovery | document if is_change else document
    [finding] = (await check(gateway)).findings
    assert (finding.is_fatal, advice in finding.advice) == (is_fatal, True)


async def test_the_check_finds_a_wrong_clock(gateway):
    gateway.provider.clock_offset_s = -3600
    [finding] = (await check(gateway)).findings
    assert finding.problem.startswith("has a clock that differs by 3,")
