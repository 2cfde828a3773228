"""A member is told to send money only to her own bank's real account, and only if it can be credited."""

import pytest

from nodes.core.funding.top_up import reference_of
from nodes.core.users.banks import Bank
from nodes.rpc.errors import InvalidArgument
from tests.support.gateway.administered import BANKS
from tests.support.registry import banks_request

IBAN = "DE89370400440532013000"
HDFC = Bank("HDFC", iban=IBAN, account_holder="Union")


async def declare(services, *banks: Bank) -> None:
    await services.gateway.call("ApplyBanks", banks_request(BANKS | {bank.name: bank for bank in banks}))


async def test_only_an_active_account_in_the_built_in_ledger_is_given_its_banks_iban(services):
    await declare(services, HDFC, Bank("ICICI", top_up_text="Pay cash."))
    banks = services.gateway.engine.banks.connections
    banks["ICICI"].balances = [{"account": "alice@ICICI", "status": "ACCOUNT_STATUS_ACTIVE"}]
    transfer, cash = ("alice@HDFC", IBAN, reference_of("alice@HDFC"), ""), ("alice@ICICI", "", "", "Pay cash.")
    for status, has_own_ledger, expected in [
        ("ACTIVE", False, [transfer, cash]),
        ("ACTIVE", True, [cash]),
        ("FROZEN", False, [cash]),
        ("CLOSED", False, [cash]),
    ]:
        banks["HDFC"].balances = [{"account": "alice@HDFC", "status": f"ACCOUNT_STATUS_{status}"}]
        banks["HDFC"].has_own_ledger = has_own_ledger
        found = (await services.call("alice", "GetBalance", include_top_up_instructions=True)).top_up_instructions
        assert [(each.account, each.iban, each.reference, each.text) for each in found] == expected


async def test_the_gateway_refuses_a_shared_or_invalid_iban_or_holder(services):
    for iban, holder in (IBAN.lower(), "B"), (f"{IBAN[:-1]}1", "B"), ("NL91ABNA0417164300", ""), ("", "B" * 71):
        with pytest.raises(InvalidArgument):
            await declare(services, HDFC, Bank("ICICI", iban=iban, account_holder=holder))


async def test_a_bank_that_has_left_the_file_loses_its_iban_to_the_bank_that_declares_it(services):
    await declare(services, HDFC)
    await services.gateway.call("ApplyBanks", banks_request({"SBI": Bank("SBI", iban=IBAN, account_holder="B")}))
    banks = services.gateway.registry.banks
    assert (banks["HDFC"].iban, banks["SBI"].iban) == ("", IBAN)
