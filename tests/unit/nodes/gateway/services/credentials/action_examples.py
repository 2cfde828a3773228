"""See `tests.support.gateway.action_examples`."""

from tests.support.gateway.action_examples import Example
from tests.support.gateway.api_keys import Keys


async def create_key(desk, _):
    return {"id": (await Keys(desk.gateway).create()).api_key.id}


EXAMPLES = {
    "RevokeUserApiKey": Example(
        {"user": "alice", "reason": "why"}, {"reason": "another"}, {"user": "eve", "id": "key_0"}, create_key
    ),
}
