"""The operator's action on an API key (`nodes.gateway.services.proposals.action`)."""

from interbank.v1.api_key_pb2 import RevokeUserApiKeyRequest
from nodes.gateway.fields import parse_name, parse_reason
from nodes.gateway.services.proposals.action import Action, Description, Scope
from nodes.rpc.errors import NotFound


async def _describe_key_revocation(request: RevokeUserApiKeyRequest, scope: Scope) -> Description:
    name, reason = parse_name(request.user), parse_reason(request.reason)
    users = await scope.engine.query(lambda state: state.store.registry.load_users([name]))
    key = next((key for user in users.values() for key in user.api_keys if key.id == request.id), None)
    if key is None:
        raise NotFound(f"{name} has no API key with this ID: list the keys to find the ID, which begins with key_")
    effect = "The key stops working. This cannot be undone."
    details = [("User", name), ("API key", f"{key.id} ({key.name})"), ("Effect", effect), ("Reason", reason)]
    return Description(f"Revoke the API key {key.id} of {name}", details)


REVOKE_API_KEY = Action(
    RevokeUserApiKeyRequest,
    lambda request: f"the API key {request.id}",
    _describe_key_revocation,
    subject_ids=lambda request: [parse_name(request.user)],
)
