"""Finds and lists mandates, and derives their current state from the decisions that followed them."""

from collections.abc import Sequence

from interbank.v1 import checkout_pb2 as pb
from nodes.common.clock import clock
from nodes.core import mandates
from nodes.core.mandates import format_mandate_id
from nodes.core.models import Decision, IdempotencyKey
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.services.checkout import codec
from nodes.gateway.services.payments.history import format_page_token, page_size, parse_page_token
from nodes.gateway.services.payments.lookup import not_found
from nodes.gateway.services.payments.views import find_endings
from nodes.storage.interface import GatewayStore
from nodes.wire.codec import timestamp_to_proto


async def find_grant(mandate: IdempotencyKey, user: str, state: GatewayState) -> Decision:
    """Return the decision that granted a mandate. Raises `RpcError` unless ``user`` is its payer or merchant."""
    found = (await state.store.load_decisions([mandate])).get(mandate)
    is_grant = found and found.is_committed and found.transaction.request_key and found.transaction.mandate_terms
    if found is None or not is_grant or not found.is_visible_to(user):
        raise not_found(state, "mandate_id", f"{user} has no mandate {format_mandate_id(mandate)}")
    return found


async def list_mandates(
    request: pb.ListMandatesRequest, user: str, viewer: str, state: ReadState
) -> pb.ListMandatesResponse:
    """Return a page of the mandates of ``user``, as seen by ``viewer``, which is a user name or `BY_OPERATOR`."""
    size, before = page_size(request), await parse_page_token(state.store, request.page_token, user)
    found = await state.store.mandates_of(user, before, size + 1, granted_only=request.granted_only)
    return pb.ListMandatesResponse(
        mandates=await describe_mandates(state.store, found[:size], viewer),
        next_page_token=format_page_token(found[size - 1]) if found[size:] else "",
    )


async def describe_mandates(store: GatewayStore, granted: Sequence[Decision], user: str) -> list[pb.Mandate]:
    """Return the current state of the mandates that these decisions granted, as seen by ``user``."""
    now_us, grants = clock.now_us(), [each.transaction for each in granted]
    endings = await find_endings(store, [mandates.end_key(grant.key) for grant in grants])
    requests = await store.load_decisions([grant.reference for grant in grants if grant.reference])
    payees = await store.registry.load_users({grant.payee for grant in grants})
    allowances = {
        grant.key: mandates.allowance_key(grant.key, grant.mandate_terms, now_us)
        for grant in grants
        if grant.mandate_terms
    }
    charged = await store.load_follow_ons(allowances.values())
    messages = []
    for decision, grant in zip(granted, grants, strict=True):
        assert grant.mandate_terms is not None
        assert grant.reference is not None
        ending = endings.get(mandates.end_key(grant.key))
        message = codec.mandate_to_proto(decision, ending, requests.get(grant.reference), user)
        if ending is None and mandates.has_expired(grant.mandate_terms, now_us):
            message.status = pb.MANDATE_STATUS_EXPIRED
        if (payee := payees.get(grant.payee)) and payee.merchant:
            message.merchant_name = payee.merchant.name
        if charges := charged.get(allowances[grant.key]):
            message.period_charged_minor = charges.amount_minor
        start_us, end_us = mandates.period_bounds_us(grant.mandate_terms, now_us)
        message.period_starts_at.CopyFrom(timestamp_to_proto(start_us))
        message.period_ends_at.CopyFrom(timestamp_to_proto(end_us))
        messages.append(message)
    return messages
