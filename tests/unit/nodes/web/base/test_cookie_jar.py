"""Over HTTPS, only cookies that no other host can plant are read. Concurrent flows keep a bounded number."""

import httpx
import pytest
from fastapi import FastAPI, Request, Response

from nodes.web.base import cookie_jar

app = FastAPI()


@app.post("/{key}")
async def start(request: Request, response: Response, key: str):
    cookie_jar.start_flow(request, response, cookie_jar.flow_cookie_name("flow", key), key, 60)


@app.get("/{key}")
async def read(request: Request, key: str):
    return cookie_jar.get_cookie(request, cookie_jar.flow_cookie_name("flow", key))


def visit(scheme):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=f"{scheme}://pay.example.org")


async def test_a_cookie_over_https_meets_the_requirements_of_the_host_prefix():
    async with visit("https") as browser:
        cookie, *attributes = (await browser.post("/a")).headers["set-cookie"].split("; ")
    assert cookie.startswith("__Host-flow-")
    assert set(attributes) == {"HttpOnly", "Max-Age=60", "Path=/", "SameSite=lax", "Secure"}


@pytest.mark.parametrize(
    ("prefix", "value"), [(b"__Host-", "a"), (b"", ""), (b"\xa0__Host-", ""), (b"__host-", "")]
)
async def test_over_https_only_the_exact_prefix_is_read(prefix, value):
    cookie = b"x=y; " + prefix + f"{cookie_jar.flow_cookie_name('flow', 'a')}=a".encode()
    async with visit("https") as browser:
        assert (await browser.get("/a", headers={b"cookie": cookie})).json() == value


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_only_the_newest_flows_are_kept(scheme):
    keys = [str(number) for number in range(cookie_jar.FLOWS_MAX + 3)]
    async with visit(scheme) as browser:
        for key in keys:
            await browser.post(f"/{key}")
        assert [(await browser.get(f"/{key}")).json() for key in keys] == ["", "", "", *keys[3:]]
