"""Every call of a member bank, with every kind of certificate and token. New calls are found by themselves."""

from itertools import product

import pytest

from interbank.names import PeerKind
from interbank.v1 import api_key_pb2, member_bank_pb2, operator_pb2
from tests.integration.security.target import CODE, bearer

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

SERVICE = member_bank_pb2.DESCRIPTOR.services_by_name["MemberBankService"]
OWN_STATUS = "NodeService/GetOwnStatus"
CLIENTS = "shell", "console", "customer-console"
NAMES = {PeerKind.CLIENT: CLIENTS, PeerKind.BANK: ("HDFC", "ICICI", "STRANGER")}
CERTIFICATES = [(kind, name) for kind in PeerKind for name in NAMES.get(kind, [""])]
REFUSALS = CODE.PERMISSION_DENIED, CODE.UNAUTHENTICATED


@pytest.fixture(scope="module")
def tokens(target):
    """Return the metadata of no token, of a false one, of an API key, and of sessions that are valid somewhere."""
    console = target.leaf(PeerKind.CLIENT, "console")
    request = api_key_pb2.CreateApiKeyRequest(password="charlie123", name="probe", scopes=["SCOPE_READ"])
    [created] = target.call("ApiKeyService/CreateApiKey", request, metadata=target.as_user("charlie")).responses
    return {
        "none": [],
        "false": bearer("e30.e30.e30"),
        "API key": bearer(api_key_pb2.CreateApiKeyResponse.FromString(created).secret),
        "customer": target.as_user("alice"),
        "customer at the console": target.as_user("alice", console),
        "operator": target.as_user("dave", console),
        "auditor": target.as_user("eve", console),
    }


@pytest.mark.parametrize("method", [method.name for method in SERVICE.methods])
def test_only_the_certificate_of_an_admitted_bank_is_served_whatever_the_token(target, tokens, method):
    before = target.state()
    for (kind, name), (token, metadata) in product(CERTIFICATES, tokens.items()):
        result = target.call(f"{SERVICE.name}/{method}", files=target.leaf(kind, name), metadata=metadata)
        if name in ("HDFC", "ICICI"):  # The request is empty, which not every call accepts.
            assert result.code in (CODE.OK, CODE.INVALID_ARGUMENT, CODE.NOT_FOUND), (name, token, result)
        else:
            assert result.code in REFUSALS, (kind, name, token, result)
    assert target.state()[0] == before[0]


def test_the_certificate_alone_says_which_bank_calls(target, tokens):
    for bank, metadata in product(("HDFC", "ICICI"), tokens.values()):
        files = target.leaf(PeerKind.BANK, bank)
        [response] = target.call(f"{SERVICE.name}/GetBankStatus", files=files, metadata=metadata).responses
        assert member_bank_pb2.GetBankStatusResponse.FromString(response).bank == bank


def test_a_node_tells_its_status_to_no_bank_but_its_own(target, tokens):
    for node, (kind, name), metadata in product(("gateway", "HDFC"), CERTIFICATES, tokens.values()):
        result = target.call(OWN_STATUS, node=node, files=target.leaf(kind, name), metadata=metadata)
        if name == node:
            assert operator_pb2.GetOwnStatusResponse.FromString(result.responses[0]).status.name == "HDFC"
        else:
            assert result.code in REFUSALS, (node, kind, name, result)
