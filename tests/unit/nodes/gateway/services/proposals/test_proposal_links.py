"""With a second approver, no operator ever receives both an activation link and its code."""

import pytest

from nodes.common.clock import clock
from nodes.core.roles import Role
from nodes.gateway.services.proposals.service import AwaitingApproval
from tests.support.gateway.administered import deliver
from tests.support.gateway.desk import AS_DAVE, KNOWN_HASH
from tests.support.gateway.desk import desk as desk

INVITE_BOB = {"name": "bob", "invite": True, "idempotency_key": "form", **AS_DAVE}


async def gather_secrets(desk, caller):
    """Return every token and every code that ``caller`` can obtain from the proposals, which must have ended."""
    proposals = list((await desk.call(caller, "ListProposals")).proposals)
    for proposal in proposals.copy():
        for method in ("AcceptProposal", "RejectProposal"):
            proposals.append((await desk.call(caller, method, id=proposal.id)).proposal)
    return tuple({getattr(proposal.link, part) for proposal in proposals} - {""} for part in ("token", "code"))


async def opens(desk, name, token, code):
    users = await desk.gateway.engine.query(lambda state: state.store.registry.load_users([name]))
    return users[name].activation.accepts(token, code, clock.now_us())


@pytest.mark.parametrize(
    ("method", "fields"),
    [("ChangeUser", INVITE_BOB), ("AddUser", INVITE_BOB | {"name": "frank", "role": Role.CUSTOMER})],
)
async def test_the_proposer_gets_the_link_the_approver_the_code_and_others_nothing(desk, method, fields):
    await desk.gateway.add("otto", role=Role.OPERATOR)
    await desk.accept(await desk.propose(method, **fields))
    for other in ("otto", "eve"):
        assert await gather_secrets(desk, await desk.log_in(other)) == (set(), set())
    [token], [] = await gather_secrets(desk, desk.dave)
    [], [code] = await gather_secrets(desk, desk.olga)
    assert await opens(desk, fields["name"], token, code)
    assert not await opens(desk, fields["name"], token, "")


async def test_a_mailed_link_reaches_no_operator_and_its_address_needs_an_approver(desk):
    desk.gateway.registry.has_mail, address = True, "bob@example.org"
    for fields in ({"contact": address}, {"contact": address, "is_disabled": True}, {"restore_mail_links": True}):
        await desk.propose("ChangeUser", name="bob", **fields, **AS_DAVE)
    assert not (await desk.gateway.users())["bob"].contact
    proposal = await desk.propose("ChangeUser", contact=address, **INVITE_BOB)
    assert str(proposal).count(address) == 3  # It is the contact, the link's recipient, and a credential.
    assert (await desk.accept(proposal)).link.is_mailed
    assert [letter.recipient for letter in await deliver(desk.gateway)] == [address]
    for caller in (desk.dave, desk.olga):
        shown = (await desk.call(caller, "GetProposal", id=proposal.id)).proposal.link
        assert (shown.is_mailed, shown.token, shown.code) == (True, "", "")


async def test_swapping_roles_in_a_second_proposal_gives_nobody_a_matching_pair(desk):
    first = await desk.accept(await desk.propose("ChangeUser", **INVITE_BOB))
    [first_token], [] = await gather_secrets(desk, desk.dave)
    again = INVITE_BOB | {"idempotency_key": "another", "operator_password": "olga123"}
    with pytest.raises(AwaitingApproval) as raised:
        await desk.call(desk.olga, "ChangeUser", **again)
    second = (await desk.call(desk.dave, "AcceptProposal", id=raised.value.details[0].id)).proposal
    [second_as_olga, _] = (await desk.call(desk.olga, "ListProposals")).proposals
    assert not await opens(desk, "bob", first_token, second.link.code)
    assert not await opens(desk, "bob", second_as_olga.link.token, first.link.code)


@pytest.mark.parametrize("name", ["bob", "olga"])
async def test_neither_part_is_shown_once_the_user_or_an_operator_has_new_credentials(desk, name):
    await desk.accept(await desk.propose("ChangeUser", **INVITE_BOB))
    await desk.gateway.change(name, password_hash=KNOWN_HASH)
    for caller in (desk.dave, await desk.log_in("olga", "known" if name == "olga" else "")):
        assert await gather_secrets(desk, caller) == (set(), set())
