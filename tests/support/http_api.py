"""Clients of a running cluster's HTTP API, and the webhooks that they receive."""

import ssl
from contextlib import suppress
from uuid import uuid4

import httpx
import pytest
from standardwebhooks import Webhook

from orchestrator.config.paths import ClusterFolder
from tests.support import webhooks
from tests.support.timing import wait_until


def certificate_of(cluster, name):
    return next((cluster.folder / "certs").glob(f"*/{name}.crt"))


def tls_context(cluster, name="shell"):
    context = ssl.create_default_context(cafile=ClusterFolder(cluster.folder).ca_certificate)
    if name:
        context.load_cert_chain(certificate := certificate_of(cluster, name), certificate.with_suffix(".key"))
    return context


def log_in(client, user, **more):
    return client.post("/v1/sessions", json={"user": user, "password": f"{user}123", **more})


def post(client, path, key=None, **body):
    return client.post(f"/v1/{path}", json=body or None, headers={"Idempotency-Key": key or str(uuid4())})


ENDPOINTS = "/v1/webhook_endpoints"


class Customer(httpx.Client):
    def __init__(self, cluster, user, client="shell"):
        certs = cluster.folder / "certs"
        tls = ssl.create_default_context(cafile=certs / "ca/ca.crt")
        tls.load_cert_chain(certs / f"client/{client}.crt", certs / f"client/{client}.key")
        super().__init__(base_url=cluster.api_url, verify=tls, timeout=60, trust_env=False)
        self.user = user

    def log_in(self, **more):
        with suppress(httpx.TransportError):
            response = self.post("/v1/sessions", json={"user": self.user, "password": f"{self.user}123", **more})
            self.headers["authorization"] = f"Bearer {response.json().get('token')}"
            return response.is_success

    def call(self, method, path, **body):
        return self.request(method, path, json=body or None).raise_for_status().json()

    def register(self, url, **members):
        endpoint = self.call("POST", ENDPOINTS, url=url, **members)
        return endpoint | {"path": f"{ENDPOINTS}/{endpoint['id']}"}

    def attempts(self, endpoint, count):
        """Return the endpoint's attempts, oldest first, once there are ``count``."""
        path = f"/v1/webhook_attempts?endpoint={endpoint['id']}"
        wait_until(lambda: len(self.call("GET", path)["data"]) >= count, f"{count} attempts")
        return self.call("GET", path)["data"][::-1]


@pytest.fixture
def receiver(tmp_path):
    with webhooks.receiving(tmp_path / "requests") as receiver:
        yield receiver


def verified(endpoint, file):
    return [Webhook(endpoint["secret"]).verify(each["body"], each["headers"]) for each in webhooks.recorded(file)]


def await_payments(endpoint, file, ids):
    wait_until(lambda: {each["data"].get("id") for each in verified(endpoint, file)} >= set(ids), "all events")
