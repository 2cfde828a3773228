"""Behind a reverse proxy, a route sees the public URL and the true source address, and nobody can forge either."""

import ssl
import subprocess

import httpx
import pytest

from interbank.names import PeerKind
from orchestrator.config.ports import reserve_port
from tests.support.timing import until
from tests.support.tools import require_programs

pytestmark = pytest.mark.slow

PUBLIC = "https://pay.example.org"
NGINX = """daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    upstream backend {{ server 127.0.0.1:{backend}; }}
    server {{
        listen 127.0.0.1:{port} ssl; ssl_certificate {files.certificate}; ssl_certificate_key {files.key};
        location / {{ {location}; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; }}
    }}
}}"""


async def post(port, headers):
    async with httpx.AsyncClient(trust_env=False) as client:
        return await client.post(f"http://127.0.0.1:{port}/echo", headers=headers)


@pytest.mark.parametrize(
    "location",
    [
        "proxy_pass http://127.0.0.1:{}",
        "proxy_pass http://backend",
        "proxy_pass http://backend; proxy_set_header Host $host",
        "proxy_pass http://backend; proxy_set_header Host $http_host; proxy_http_version 1.1",
    ],
)
async def test_forms_live_streams_and_failed_downloads_work_behind_nginx(serve, authority, tmp_path, location):
    require_programs("nginx")
    port, files = reserve_port(), authority.leaf(authority.identity(PeerKind.PROXY))
    public = f"{PUBLIC}:{port}"
    backend = await serve(public_url=public, trusted_proxies=["127.0.0.1/32"])
    config = NGINX.format(backend=backend, port=port, files=files, location=location.format(backend))
    (tmp_path / "nginx.conf").write_text(config)
    tls = ssl.create_default_context(cafile=authority.ca)
    browser = httpx.AsyncClient(
        base_url=f"https://127.0.0.1:{port}",
        headers={"Host": public.removeprefix("https://"), "X-Forwarded-For": "192.0.2.1"},
        transport=httpx.AsyncHTTPTransport(verify=tls, local_address="127.0.0.9"),
    )
    with subprocess.Popen(["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as nginx:  # noqa: ASYNC220
        try:
            await until((tmp_path / "nginx.pid").exists)
            for response in await browser.get("/echo"), await browser.post("/echo", headers={"Origin": public}):
                assert response.json() == {"client": "127.0.0.9", "url": f"{public}/echo", "body": ""}
            async with browser.stream("GET", "/live") as stream:
                assert await anext(stream.aiter_lines()) == "data: first"
            assert (await browser.get("/statement?count=10")).text.splitlines()[-1].split(",")[2] == "closing"
            with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
                await browser.get("/statement?count=10&fails=1")
        finally:
            await browser.aclose()
            nginx.kill()


@pytest.mark.parametrize(
    ("trusted", "forwarded", "source"),
    [
        ([], "192.0.2.1", "127.0.0.1"),
        (["10.0.0.0/8"], "192.0.2.1", "127.0.0.1"),
        (["127.0.0.0/8", "10.0.0.0/8"], "198.51.100.1, 192.0.2.1, 10.1.1.1", "192.0.2.1"),
        (["127.0.0.0/8"], "[2001:db8::1]:4711", "2001:db8::1"),
        (["127.0.0.0/8"], "unknown", "127.0.0.1"),
    ],
)
async def test_only_a_trusted_proxy_can_name_the_source(serve, trusted, forwarded, source):
    response = await post(await serve(trusted_proxies=trusted), {"X-Forwarded-For": forwarded})
    assert response.json()["client"] == source


@pytest.mark.parametrize(
    ("public_url", "headers", "status"),
    [
        ("", {"Origin": PUBLIC}, 403),
        ("", {"Host": "pay.example.org"}, 421),
        (PUBLIC, {"Host": "<b>.example"}, 421),
        (PUBLIC, {"Origin": "null"}, 403),
        (PUBLIC, {"Host": "pay.example.org", "Origin": "http://pay.example.org"}, 403),
        (PUBLIC, {"Host": "backend", "Origin": "http://backend"}, 403),
    ],
)
async def test_a_refusal_says_what_to_set_in_a_page_or_a_problem_document(serve, public_url, headers, status):
    port = await serve(public_url=public_url)
    page, document = await post(port, headers | {"Accept": "text/html"}), await post(port, headers)
    assert page.status_code == document.json()["status"] == status
    assert page.headers["content-type"].startswith("text/html")
    assert "console.public_url" in page.text
    assert "<b>" not in page.text


@pytest.mark.parametrize(
    ("public_url", "headers", "has_hsts"),
    [
        (PUBLIC, {"Host": "pay.example.org"}, True),
        (PUBLIC, {"Host": "backend"}, True),
        (PUBLIC, {"Host": "127.0.0.1:5080"}, True),
        (PUBLIC, {"Host": "localhost:5080", "X-Forwarded-For": "192.0.2.1"}, True),
        (PUBLIC, {"Host": "pay.example.org", "Origin": "null"}, True),
        (PUBLIC, {"Host": "localhost:5080"}, False),
        ("https://localhost:8443", {"Host": "localhost:8443"}, False),
        ("https://pay.localhost", {"Host": "pay.localhost"}, False),
        ("https://[::1]:8443", {"Host": "[::1]:8443"}, False),
        ("http://localhost:8080", {"Host": "localhost:8080"}, False),
        ("", {}, False),
    ],
)
async def test_hsts_is_sent_for_an_https_public_url_but_never_for_localhost(serve, public_url, headers, has_hsts):
    response = await post(await serve(public_url=public_url), headers)
    assert response.headers.get("strict-transport-security") == ("max-age=31536000" if has_hsts else None)
