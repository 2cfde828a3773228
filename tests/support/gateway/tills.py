"""Pairs tills of alice, and shows their codes, on the `Services` of a gateway without a network."""

from uuid import uuid4


async def admit(services, secret):
    await services.gateway.access.api_keys.admit(secret, "")
    return services.as_token(secret)


async def pair(services, name):
    """Return the key of a new till of alice."""
    terms = {"name": name, "scopes": ["SCOPE_PAIRING"], "expires_in": {"seconds": 600}}
    code = await services.call("alice", "CreateApiKey", password="alice123", **terms)
    return (await services.call(await admit(services, code.secret), "PairTill")).secret


async def ask(services, till, amount_minor, request_id=None):
    terms = {"payee_account": "alice@HDFC", "amount_minor": amount_minor, "currency": "INR"}
    seller = await admit(services, till) if till else "alice"
    return await services.call(seller, "CreatePaymentRequest", request_id=request_id or str(uuid4()), **terms)
