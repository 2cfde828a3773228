"""Who may read and change the registry, and who is recorded as having done so."""

from itertools import product

import pytest

from interbank.names import PeerKind
from interbank.v1 import admin_pb2 as pb
from nodes.core.roles import Role
from tests.integration.security.target import CODE
from tests.support.logs import read_lines
from tests.support.registry import banks_request, cached_hash, users_request

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
WHY = {"actor": "priya", "reason": "why"}
REQUESTS = {
    "ApplyUsers": users_request([]),
    "ApplyBanks": banks_request({}),
    "RetireBank": pb.RetireBankRequest(bank="HDFC", **WHY),
    "CheckProvider": pb.CheckProviderRequest(),
    "AddUser": pb.AddUserRequest(name="mallory", role=Role.OPERATOR, password_hash=cached_hash("x"), **WHY),
    "ChangeUser": pb.ChangeUserRequest(name="eve", role=Role.OPERATOR, **WHY),
    "ListUsers": pb.ListUsersRequest(),
    "SecureUser": pb.SecureUserRequest(name="bob", **WHY),
    "OffboardUser": pb.OffboardUserRequest(name="bob", idempotency_key="1", **WHY),
    "ImportUsers": pb.ImportUsersRequest(members=[{"name": "mole", "bank": "HDFC"}], **WHY),
    "PreviewUserImport": pb.PreviewUserImportRequest(members=[{"name": "mole", "bank": "HDFC"}]),
    "OffboardUsers": pb.OffboardUsersRequest(leavers=[{"name": "bob"}], idempotency_key="2", **WHY),
    "PreviewOffboarding": pb.PreviewOffboardingRequest(leavers=[{"name": "bob"}]),
    "ListUserMandates": pb.ListUserMandatesRequest(user="bob"),
    "RevokeUserMandate": pb.RevokeUserMandateRequest(user="bob", **WHY),
}
ALLOWED = {
    ("console", "dave"): REQUESTS.keys() - {"ApplyUsers", "ApplyBanks", "RetireBank", "CheckProvider"},
    ("console", "eve"): {"ListUsers", "ListUserMandates", "PreviewOffboarding", "PreviewUserImport"},
}


def list_users(target, **caller):
    result = target.call("AdminService/ListUsers", **caller or {"files": target.operator})
    users = pb.ListUsersResponse.FromString(result.responses[0]).users
    return {user.name: (user.role, user.is_disabled, user.changed_by) for user in users}


def test_each_role_and_certificate_is_denied_what_only_another_may_do(target):
    console = target.leaf(PeerKind.CLIENT, "console")
    callers = {
        (name, user): {"files": files, "metadata": target.as_user(user, files)}
        for (name, files), user in product(
            [("shell", target.shell), ("console", console)], ["alice", "dave", "eve"]
        )
    }
    for kind, name in (PeerKind.BANK, "HDFC"), (PeerKind.GATEWAY, ""), (PeerKind.API, ""), (PeerKind.CLIENT, "x"):
        callers[kind.name, ""] = {"files": target.leaf(kind, name)}
    before = list_users(target), target.state()
    for (who, caller), (rpc, request) in product(callers.items(), REQUESTS.items()):
        if rpc not in ALLOWED.get(who, ()):
            code = target.call(f"AdminService/{rpc}", request, **caller).code
            assert (who, rpc, code) == (who, rpc, CODE.PERMISSION_DENIED)
    for (rpc, request), metadata in product(REQUESTS.items(), [(), callers["shell", "dave"]["metadata"]]):
        code = target.call(f"AdminService/{rpc}", request, files=console, metadata=metadata).code
        assert code in (CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED)
    assert (list_users(target, **callers["console", "eve"]), target.state()) == before


@pytest.mark.parametrize("actor", ["dave", "priya"], ids=["console", "operator"])
def test_the_user_of_a_token_is_the_actor_whatever_the_request_says(target, actor):
    console, name = target.leaf(PeerKind.CLIENT, "console"), f"added-by-{actor}"
    caller = {"files": target.operator}
    if actor == "dave":
        caller = {"files": console, "metadata": target.as_user("dave", console)}
    added = {"role": Role.AUDITOR, "invite": True, "operator_password": "dave123"}
    for rpc, request in (
        ("AddUser", pb.AddUserRequest(name=name, **added, **WHY)),
        ("ChangeUser", pb.ChangeUserRequest(name=name, is_disabled=True, **WHY)),
    ):
        assert target.call(f"AdminService/{rpc}", request, **caller).code is CODE.OK
        assert list_users(target)[name] == (Role.AUDITOR, rpc == "ChangeUser", actor)
    log = target.nodes.folder / "audit.log"
    lines = [line for line in read_lines(log) if line["action"] == "change_user" and line["about_user"] == name]
    assert [(line["change"], line["actor"]) for line in lines] == [("created", actor), ("disabled", actor)]
    assert "argon2" not in log.read_text() + (target.nodes.folder / "gateway.log").read_text()
