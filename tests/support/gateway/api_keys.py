"""Creates and uses API keys at a gateway without a network."""

from unittest.mock import Mock

import pytest

from interbank.v1 import api_key_pb2 as pb
from nodes.core.roles import Role
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.rpc.context import Principal, forwarded_host, set_caller
from nodes.rpc.errors import Unauthenticated
from tests.support.gateway.administered import caller

HOST = "192.0.2.1"


class Keys:
    def __init__(self, gateway):
        self.gateway = gateway

    async def call(self, method, request, user="alice"):
        set_caller(caller()._replace(principal=Principal(user, Role.CUSTOMER, "session")))
        forwarded_host.set(HOST)
        return await getattr(ApiKeyService(self.gateway.engine, self.gateway.access), method)(request, Mock())

    async def create(self, **fields):
        fields = {"password": "alice123", "name": "till", "scopes": ["SCOPE_READ"]} | fields
        return await self.call("CreateApiKey", pb.CreateApiKeyRequest(**fields))

    async def listed(self):
        return (await self.call("ListApiKeys", pb.ListApiKeysRequest())).api_keys

    async def revoke(self, created, user="alice"):
        await self.call("RevokeApiKey", pb.RevokeApiKeyRequest(id=created.api_key.id), user)

    async def use(self, secret, host=HOST):
        await self.gateway.access.api_keys.admit(secret, host)
        return self.gateway.access.authenticator.authenticate(secret, "any certificate")

    async def assert_refused_for_good(self, secret, reason):
        for _ in range(2):
            with pytest.raises(Unauthenticated, match=reason):
                await self.use(secret)
            await self.gateway.start()
