"""A browser that has logged in before has its own allowance of wrong passwords, and nobody else gains one."""

import asyncio

import pytest

from nodes.gateway.auth import passwords
from nodes.gateway.auth.login_limiter import PER_DEVICE, PER_SOURCE, PER_USER, PER_USERS_DEVICES
from nodes.rpc.errors import ResourceExhausted, Unauthenticated
from tests.support.gateway.administered import entry, hash_cheaply
from tests.support.gateway.enrolling import CONSOLE

CAMPUS = "192.0.2.1"


@pytest.fixture
async def gateway(administered):
    await administered.start()
    await administered.apply([entry("alice"), entry("bob")])
    return administered


async def log_in(gateway, token="", name="alice", password="", host=CAMPUS):
    """Return the new device token, or the class of the error."""
    caller = CONSOLE._replace(device_token=token)
    try:
        login = await gateway.access.passwords.log_in(name, password or f"{name}123", caller, host=host)
    except (ResourceExhausted, Unauthenticated) as error:
        return type(error)
    return login.device_token


async def flood(gateway):
    for number in range(PER_SOURCE.burst):
        await log_in(gateway, name=f"stranger{number}")
    assert await log_in(gateway) is ResourceExhausted


async def count_guesses(gateway, token):
    results = await asyncio.gather(*(log_in(gateway, token, password="guess") for _ in range(30)))
    return results.count(Unauthenticated)


async def test_five_wrong_passwords_a_second_from_its_address_never_refuse_a_returning_browser(gateway):
    token = await log_in(gateway)
    await gateway.start()  # The token outlasts the term.
    for number in range(PER_USER.burst):
        await log_in(gateway, password="guess", host=f"198.51.100.{number}")
    await flood(gateway)
    for second in range(10):
        gateway.clock.now_s += 1
        for name in ("alice", *(f"stranger{second}x{number}" for number in range(4))):
            await log_in(gateway, name=name, password="guess")
        assert await log_in(gateway) is ResourceExhausted
        assert isinstance(token := await log_in(gateway, token), str)


async def test_a_returning_browser_does_not_wait_behind_its_address(gateway, monkeypatch):
    monkeypatch.setattr(passwords, "count_background_cores", lambda: 1)
    await gateway.start()
    token = await log_in(gateway)
    crowd = [asyncio.create_task(log_in(gateway, name="bob")) for _ in range(100)]
    assert isinstance(await asyncio.create_task(log_in(gateway, token)), str)
    assert sum(login.done() for login in crowd) < len(crowd) / 2
    await asyncio.gather(*crowd)


async def test_a_token_that_is_forged_or_belongs_to_another_user_gives_no_allowance(gateway):
    own, other = await log_in(gateway), await log_in(gateway, name="bob")
    await flood(gateway)
    for token in (other, f"0{own}", own[:-1], own.rpartition(".")[0], "..", "é"):
        assert await log_in(gateway, token) is ResourceExhausted


async def test_a_stolen_token_gives_a_few_guesses_and_keeps_no_other_browser_out(gateway):
    stolen, own = await log_in(gateway), await log_in(gateway)
    await flood(gateway)
    assert await count_guesses(gateway, stolen) == PER_DEVICE.burst
    assert await log_in(gateway, stolen) is ResourceExhausted
    assert isinstance(await log_in(gateway, own), str)


async def test_a_collection_of_tokens_gives_a_bounded_number_of_guesses(gateway):
    tokens = [await log_in(gateway) for _ in range(10)]
    await flood(gateway)
    assert sum([await count_guesses(gateway, token) for token in tokens]) == PER_USERS_DEVICES.burst


async def test_a_new_password_voids_the_tokens_that_a_thief_has_collected(gateway):
    tokens = [await log_in(gateway) for _ in range(10)]
    await gateway.change("alice", password_hash=hash_cheaply("another"))
    own = await log_in(gateway, password="another")
    await flood(gateway)
    assert sum([await count_guesses(gateway, token) for token in tokens]) == 0
    assert isinstance(await log_in(gateway, own, password="another"), str)
