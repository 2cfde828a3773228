"""A dry run of `ApplyBanks` notices every setting that the call can change, which `cluster status` relies on."""

import pytest

from interbank.v1 import admin_pb2 as pb
from tests.support.credentials import Authority
from tests.support.gateway.administered import BANKS
from tests.support.registry import banks_request

FORGED = {
    "ApplyBanksRequest": {"second_approver": False},
    "DeclaredBank": {
        "addresses": "thief.example:1",
        "net_debit_cap_minor": 7,
        "bic": "HDFCINBB",
        "iban": "NL91ABNA0417164300",
        "account_holder": "Thief",
        "top_up_text": "Pay the thief.",
        "pain_version": "03",
        "payouts_per_run": 7,
        "reads_memos": True,
    },
    "DeclaredProvider": {
        "issuer": "https://thief.example",
        "client_id": "thief",
        "client_secret": "another secret",
        "ca": None,
        "discovery_url": "https://thief.example/document",
        "scopes": ["email"],
        "subject_claim": "nickname",
        "assume_verified": True,
        "fresh_login": "assumed",
        "bypass_proxy": True,
    },
}
NOT_SETTINGS = {"name", "banks", "providers", "currency", "dry_run", "actor", "start_id"}
NOT_SETTINGS |= {"trust_addresses", "keep_bank_addresses"}


def declare(**fields):
    provider = {"name": "HDFC", "issuer": "https://id.example", "client_id": "pay", "client_secret": "secret"}
    request = banks_request(BANKS, second_approver=True, providers=[provider], **fields)
    request.banks[0].iban, request.banks[0].account_holder = "DE89370400440532013000", "Union"
    return request


def test_the_table_contains_every_field_of_the_request():
    for message, forged in FORGED.items():
        assert set(getattr(pb, message).DESCRIPTOR.fields_by_name) - NOT_SETTINGS == set(forged)


@pytest.mark.parametrize(
    ("message", "field"), [(message, field) for message in FORGED for field in FORGED[message]]
)
async def test_a_forged_setting_is_a_change_until_the_file_is_applied_again(services, tmp_path, message, field):
    async def count_changes(request):
        return len((await services.gateway.call("ApplyBanks", request)).changes)

    await count_changes(declare())
    forged, value = declare(), Authority(tmp_path).ca.read_text() if field == "ca" else FORGED[message][field]
    [part] = [part for part in (forged, forged.banks[0], forged.providers[0]) if part.DESCRIPTOR.name == message]
    part.MergeFrom(type(part)(**{field: value}))
    requests = forged, declare(dry_run=True), declare(), declare(dry_run=True)
    assert [await count_changes(request) for request in requests] == [1, 1, 1, 0]
