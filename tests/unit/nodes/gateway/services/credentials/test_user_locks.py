"""With a second approver, one operator can lock a user out immediately, but can destroy nothing."""

from contextlib import suppress
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import proposal_pb2 as pb
from nodes.core.models import Reason
from nodes.core.users.activation import Activation
from nodes.core.users.api_keys import ApiKey, KeyStatus
from nodes.core.users.changes import lock, secure, set_disabled, stamp
from nodes.rpc.errors import InvalidArgument, NotFound, Unauthenticated
from tests.support.gateway.administered import hash_cheaply
from tests.support.gateway.api_keys import Keys
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.switch import Switch
from tests.support.user_records import WITH_BOTH

SECURE = {"name": "alice", "reason": "theft", "idempotency_key": "form"}


class Customer:
    """alice, with a password, a session, an API key and a mandate for bob."""

    async def set_up(self, operators):
        self.desk, self.gateway = operators, operators.gateway
        self.switch, self.keys = Switch(operators.enrolling), Keys(self.gateway)
        await self.gateway.change("alice", accounts=[{"bank": "HDFC"}])
        await self.gateway.change("bob", merchant={"name": "Shop"})
        await self.switch.connect()
        self.mandate_id, self.key = await self.switch.grant(), await self.keys.create()
        self.session = await self.desk.log_in("alice")
        return self

    async def fail_over(self):
        await self.desk.enrolling.start()
        await self.desk.open()
        await self.switch.connect()

    async def enable(self):
        await self.desk.accept(await self.desk.propose("ChangeUser", name="alice", is_disabled=False, **AS_DAVE))

    async def what_works(self):
        order = {"payment_id": str(uuid4()), "mandate_id": self.mandate_id, "amount_minor": 1, "currency": "INR"}
        charge = await self.desk.begin(self.switch.call(await self.switch.log_in("bob"), "Charge", **order))
        working = {"mandate"} if (await self.desk.finish(charge)).payment.reason == Reason.NONE else set()
        with suppress(Unauthenticated):
            self.switch.as_token(self.session.token)
            working.add("session")
        for name, attempt in (("password", self.desk.log_in("alice")), ("key", self.keys.use(self.key.secret))):
            with suppress(Unauthenticated):
                await attempt
                working.add(name)
        return working


@pytest.fixture
async def alice(desk):
    return await Customer().set_up(desk)


@pytest.mark.parametrize("verb", ["secure", "disable"])
async def test_a_lock_is_immediate_survives_a_failover_and_can_be_undone(alice, verb):
    assert await alice.what_works() == {"session", "password", "key", "mandate"}
    for bank in alice.gateway.engine.banks.connections.values():
        bank.error = ConnectionError("down")
    if verb == "secure":
        proposal = await alice.desk.propose("SecureUser", **SECURE)
        await alice.desk.call(alice.desk.dave, "RejectProposal", id=proposal.id)
    else:
        await alice.desk.call(alice.desk.dave, "ChangeUser", is_disabled=True, **SECURE)
    assert await alice.what_works() == set()
    await alice.fail_over()
    assert await alice.what_works() == set()
    await alice.enable()
    assert await alice.what_works() == {"password", "key", "mandate"}


async def test_the_approval_erases_everything_even_if_the_form_was_sent_twice(alice):
    first, again = [await alice.desk.propose("SecureUser", **SECURE) for _ in range(2)]
    assert (again.id, (await alice.desk.accept(first)).state) == (first.id, pb.PROPOSAL_STATE_DONE)
    await alice.enable()
    assert await alice.what_works() == set()


async def test_a_new_lock_cancels_a_proposal_to_enable_and_enabling_cancels_the_erasure(alice):
    await alice.desk.propose("SecureUser", **SECURE)
    enabling = await alice.desk.propose("ChangeUser", name="alice", is_disabled=False, **AS_DAVE)
    erasure = await alice.desk.propose("SecureUser", name="alice", reason="new evidence")
    assert (await alice.desk.accept(enabling)).state == pb.PROPOSAL_STATE_CANCELLED
    await alice.enable()
    assert (await alice.desk.accept(erasure)).state == pb.PROPOSAL_STATE_CANCELLED


async def test_a_lock_does_not_revive_the_keys_that_the_certificate_has_invalidated(alice):
    await alice.desk.propose("SecureUser", **SECURE)
    await alice.gateway.change("alice", is_disabled=True)
    await alice.desk.propose("SecureUser", name="alice", reason="again")
    await alice.enable()
    assert await alice.what_works() == {"password", "mandate"}


async def test_a_key_and_a_mandate_are_revoked_only_after_approval(alice):
    proposals = [
        await alice.desk.propose("RevokeUserApiKey", user="alice", id=alice.key.api_key.id, reason="leaked"),
        await alice.desk.propose("RevokeUserMandate", user="alice", mandate_id=alice.mandate_id, reason="fraud"),
    ]
    assert await alice.what_works() == {"session", "password", "key", "mandate"}
    for proposal in proposals:
        await alice.desk.accept(proposal)
    assert await alice.what_works() == {"session", "password"}


async def test_an_invalid_request_locks_nobody(alice):
    for error, fields in ((InvalidArgument, {"reason": ""}), (NotFound, {"name": "nobody"})):
        with pytest.raises(error):
            await alice.desk.call(alice.desk.dave, "SecureUser", **SECURE | fields)
    assert "session" in await alice.what_works()


def test_a_lock_voids_an_activation_link():
    invited = replace(WITH_BOTH, activation=Activation("digest", 100))
    assert stamp(invited, lock(invited, 50), "dave", 50).activation is None


def test_a_lock_can_be_lifted_and_only_an_erasure_is_final():
    key = ApiKey("ab" * 32, "till", (), WITH_BOTH.credential_digest, 1)
    original = replace(WITH_BOTH, api_keys=(key,))
    locked = stamp(original, lock(original, 50), "dave", 50)
    erased = stamp(locked, secure(locked, 60), "dave", 60)
    for user, expected in (
        (locked, (original.passkeys, KeyStatus.ACTIVE)),
        (erased, ((), KeyStatus.INVALIDATED)),
    ):
        assert not user.is_enabled
        enabled = stamp(user, set_disabled(user, False), "olga", 70)
        assert (enabled.passkeys, enabled.status_of(key, 70)) == expected


async def test_a_late_repeat_of_an_approved_erasure_spares_what_the_user_has_created_since(alice):
    await alice.desk.accept(await alice.desk.propose("SecureUser", **SECURE))
    await alice.gateway.change("alice", is_disabled=False, password_hash=hash_cheaply("alice123"))
    await alice.set_up(alice.desk)
    await alice.desk.call(alice.desk.dave, "SecureUser", **SECURE)
    assert await alice.what_works() == {"session", "password", "key", "mandate"}
