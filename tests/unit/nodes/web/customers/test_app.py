"""A console for customers has only its own package's files, although most tests run a console that has all."""

import re
from importlib.resources import files

import httpx

from nodes.web.customers.app import CUSTOMER_SCREENS, create_app


def find_in_package(pattern):
    packages = files("nodes.web.base"), files("nodes.web.customers")
    sources = [source for package in packages for name in ("*.py", "*.j2") for source in package.rglob(name)]
    return {match for source in sources for match in re.findall(pattern, source.read_text())}


def test_the_package_contains_every_template_that_it_names():
    named = find_in_package(r'"(\w+\.html\.j2)"')
    assert "approval.html.j2" in named
    assert named <= set(create_app(None, None, [CUSTOMER_SCREENS]).state.templates.list_templates())


async def test_the_package_serves_every_static_file_that_its_pages_load():
    paths = find_in_package(r"/static/[\w/.-]+\.\w+")
    assert "/static/shared/theme.css" in paths
    transport = httpx.ASGITransport(create_app(None, None, [CUSTOMER_SCREENS]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        assert [path for path in paths if not (await client.get(path)).is_success] == []


async def test_a_script_is_compressed_only_for_a_client_that_accepts_gzip():
    transport = httpx.ASGITransport(create_app(None, None, [CUSTOMER_SCREENS]))
    expected = {"br, gzip": "gzip", "gzip;q=0.5": "gzip", "gzip;q=0": None, "identity": None, "": None}
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        found = {it: await client.get("/static/console.js", headers={"Accept-Encoding": it}) for it in expected}
    assert {it: response.headers.get("content-encoding") for it, response in found.items()} == expected
    assert len({(response.content, response.headers["vary"]) for response in found.values()}) == 1
