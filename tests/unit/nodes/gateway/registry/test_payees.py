"""What a payer learns about the owner of an account, and how quickly."""

import pytest

from interbank.v1 import payment_pb2 as pb
from nodes.core.roles import Role
from nodes.core.users.registry import Merchant, User, UserAccount
from nodes.gateway.registry.payees import PayeeDirectory
from nodes.rpc.errors import InvalidArgument, NotFound, ResourceExhausted
from tests.support.gateway.calling import refusal
from tests.support.gateway.engine import OPERATOR


class Campus:
    """A registry in which everybody has an account at UNI, and ``stall`` is a merchant."""

    def __init__(self):
        self.now_s = 0
        self._directory = PayeeDirectory(lambda: self.now_s)

    async def load_users(self, names):
        accounts, merchants = (UserAccount("UNI"),), {"stall": Merchant("Café Campus")}
        return {
            name: User(name, Role.CUSTOMER, "", "", accounts=accounts, merchant=merchants.get(name))
            for name in names
        }

    async def load_display_names(self, names):
        return {name: "Anna Schmidt" for name in names if name != "nameless"}

    async def look_up(self, user, bank="UNI", payer="mallory"):
        found = await self._directory.look_up(self, payer, user, bank)
        return found.kind, found.name


async def test_a_name_is_not_shown_for_the_same_user_name_at_another_bank():
    assert await Campus().look_up("stall", "ARTS") == (pb.PAYEE_KIND_UNLISTED, "")


@pytest.mark.parametrize(
    ("payer", "bank", "allowed", "wait_s"),
    [("eve", "UNI", 30, 600), ("eve", "ARTS", 15, 600), ("stall", "UNI", 100, 10)],
)
async def test_the_limit_stops_only_that_user_and_only_from_learning_new_names(payer, bank, allowed, wait_s):
    campus = Campus()
    for number in range(allowed):
        await campus.look_up(f"m{number}", bank, payer)
    await campus.look_up("anna", payer="ben")
    for account in ("anna", "UNI"), ("anna", "UNI"), ("nameless", "UNI"), ("unlisted", "ARTS"):
        with pytest.raises(ResourceExhausted) as refused:
            await campus.look_up(*account, payer)
        assert (refused.value.reason, refused.value.retry_after_s) == ("TOO_MANY_LOOKUPS", wait_s)
    await campus.look_up("m0", bank, payer)
    assert await campus.look_up("stall", payer=payer) == (pb.PAYEE_KIND_MERCHANT, "Café Campus")
    assert await campus.look_up("nameless", payer="ben") == (pb.PAYEE_KIND_PERSON, "")
    campus.now_s += wait_s
    assert await campus.look_up("anna", payer=payer) == (pb.PAYEE_KIND_PERSON, "Anna S.")


async def test_the_gateway_accepts_any_spelling_of_an_account_at_a_known_bank(services):
    assert (await services.call("alice", "LookUpPayee", account="Bob@hdfc")).account == "bob@HDFC"
    for account, error in ("bob", InvalidArgument), ("bob@NOWHERE", NotFound):
        with pytest.raises(error):
            await services.call("alice", "LookUpPayee", account=account)


@pytest.mark.slow
async def test_looking_up_ones_own_account_works_after_the_limit():
    campus = Campus()
    for number in range(30):
        await campus.look_up(f"m{number}")
    assert await campus.look_up("mallory") == (pb.PAYEE_KIND_PERSON, "Anna S.")


async def test_a_program_cannot_read_names_without_a_lookup(services):
    session = await services.log_in("alice")
    program = session._replace(identity=OPERATOR.identity)
    for method, field in ("ListPayments", "include_person_names"), ("GetBalance", "include_display_name"):
        assert await refusal(services.call(program, method, **{field: True})) == "PERMISSION_DENIED"
    assert await refusal(services.call(program, "ListPayments", sale_search="Anna")) == "PERMISSION_DENIED"
