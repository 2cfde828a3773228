"""The access rules of the .proto files are enforced, and the default is to deny."""

from types import SimpleNamespace

import grpc
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool

from interbank.names import Identity, PeerKind
from interbank.v1 import access_pb2
from nodes.common.errors import ConfigError
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import PermissionDenied
from nodes.rpc.interceptors.access_control import AccessControlInterceptor, AccessRule
from tests.support.credentials import CLUSTER
from tests.support.stub_gateway import BEARER, CODE, StubGateway, fails, pay


async def test_a_certificate_of_the_wrong_kind_is_denied_whatever_its_token(gateway):
    async with gateway.channel(PeerKind.BANK, "HDFC") as channel:
        for metadata in ([], [BEARER]):
            error = await fails(pay(channel, *metadata))
            assert error.code() is CODE.PERMISSION_DENIED
            assert error.details() == "the certificate of bank/HDFC may not call Pay"
    assert not gateway.payments.callers


async def test_a_user_with_the_wrong_role_is_denied(gateway):
    gateway.role = access_pb2.ROLE_OPERATOR
    async with gateway.channel() as channel:
        error = await fails(pay(channel, BEARER))
    assert error.code() is CODE.PERMISSION_DENIED
    assert error.details() == "Pay requires the role customer, but alice has the role operator"


@pytest.mark.parametrize("kind", PeerKind)
async def test_a_method_without_a_rule_admits_nobody(kind):
    call = SimpleNamespace(
        method="/Service/Method", authenticated_caller=Caller(Identity(CLUSTER, kind), "", None)
    )
    with pytest.raises(PermissionDenied):
        await AccessControlInterceptor({}).intercept(call, None)


@pytest.mark.parametrize(
    ("kind", "restriction", "permission"),
    [
        (PeerKind.CLIENT, {"is_for_approval": True}, {"approval_roles": {access_pb2.ROLE_CUSTOMER}}),
        (PeerKind.CLIENT, {"must_add_passkey": True}, {"before_required_passkey": True}),
        (PeerKind.API, {"scopes": (1,)}, {"scopes": {1, 2}}),
        (PeerKind.API, {}, {"peers": {PeerKind.API}}),
        (PeerKind.PROXY, {"scopes": (2,)}, {"peers": {PeerKind.PROXY}}),
    ],
)
def test_a_restricted_caller_needs_a_rule_that_permits_it(kind, restriction, permission):
    rule = AccessRule({PeerKind.CLIENT}, {access_pb2.ROLE_CUSTOMER}, scopes={2})
    principal = Principal("alice", access_pb2.ROLE_CUSTOMER, "id", **restriction)
    call = SimpleNamespace(method="/S/M", authenticated_caller=Caller(Identity(CLUSTER, kind), "", principal))
    AccessControlInterceptor({"/S/M": rule._replace(**permission)}).check(call)
    with pytest.raises(PermissionDenied):
        AccessControlInterceptor({"/S/M": rule}).check(call)


async def test_a_server_with_a_method_that_has_no_rule_does_not_start(tmp_path):
    file = descriptor_pb2.FileDescriptorProto(name="no_rule.proto", package="test", syntax="proto3")
    file.message_type.add(name="Empty")
    file.service.add(name="NoRule").method.add(name="Do", input_type=".test.Empty", output_type=".test.Empty")
    descriptor_pool.Default().Add(file)
    handler = grpc.method_handlers_generic_handler(
        "test.NoRule", {"Do": grpc.unary_unary_rpc_method_handler(print)}
    )
    node = StubGateway(tmp_path).server
    node.add(lambda _, registry: registry.add_generic_rpc_handlers([handler]), None)
    with pytest.raises(ConfigError, match="/Do has no access rule"):
        await node.start()
    assert node.port == 0
