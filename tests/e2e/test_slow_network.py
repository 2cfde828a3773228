"""What a member's phone transfers on a crowded network, behind the nginx site that `cluster init` writes.

Chromium is throttled to 400 ms and 200 kbit/s. The tests assert bytes and requests. `pytest -s` also prints times.
Bytes are those of the responses with their headers, without TLS.
"""

import re
import shutil
import time
from base64 import b64encode
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.sync_api import expect

from interbank.names import PeerKind
from orchestrator.config.ports import reserve_port
from tests.support.browser import PHONE, Device, button
from tests.support.credentials import Authority
from tests.support.nginx import adapt_site, running_nginx
from tests.support.running_cluster import call

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

INIT = "init", "--name=Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports", "--offsite=none"
IBAN = "--iban=DE89370400440532013000", "--account-holder=Union"
LINK = {"offline": False, "latency": 400, "downloadThroughput": 25_000, "uploadThroughput": 25_000}


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    root, port = tmp_path_factory.mktemp("slow"), reserve_port()
    (folder := root / "campus").mkdir()
    url, authority = f"https://localhost:{port}", Authority(root / "ca")
    urls = f"--public-url={url}", f"--staff-public-url=https://staff.localhost:{port}"
    call(folder, *INIT, *IBAN, *urls).check_returncode()
    files = authority.leaf(authority.identity(PeerKind.API))
    site = adapt_site((folder / "host/payments.conf").read_text(), files.certificate, files.key, reserve_port())
    with running_nginx(root, site):
        try:
            call(folder, "up").check_returncode()
            yield SimpleNamespace(folder=folder, url=url, certificate=files.certificate)
        finally:
            call(folder, "down")


@pytest.fixture
def open_phone(campus, browser):
    # Chromium caches nothing and offers no passkey on a site whose certificate is merely ignored.
    key = x509.load_pem_x509_certificate(campus.certificate.read_bytes()).public_key()
    pin = b64encode(sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()).decode()
    program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    trust = f"--ignore-certificate-errors-spki-list={pin}"
    with ExitStack() as phones:

        def open_phone():
            phone = browser.browser_type.launch_persistent_context(
                "", executable_path=program, args=[trust], viewport=PHONE, locale="de-DE"
            )
            page = phones.enter_context(phone).new_page()
            Device(page)
            return page

        yield open_phone


def invite(campus, name, *options):
    added = call(campus.folder, "user", "add", name, "--invite", "--account=UNI", *options)
    added.check_returncode()
    return re.search(r"\S+/activate#\S+", added.stdout)[0]


def activate(page, invitation):
    page.goto(invitation)
    page.locator("[action='/activate/passkey'] button").click()
    expect(page.locator(".purse")).to_be_visible()
    return page


@contextmanager
def throttled(page, name):
    """Provide a dictionary that ends up with the path, bytes and encoding of each response from the network."""
    network, paths, responses = page.context.new_cdp_session(page), {}, {}

    def begin(event):
        if moved := event.get("redirectResponse"):
            responses[len(responses)] = urlsplit(moved["url"]).path, moved["encodedDataLength"], None

    def answer(event):
        response = event["response"]
        headers = {name.lower(): value for name, value in response["headers"].items()}
        paths[event["requestId"]] = urlsplit(response["url"]).path, headers.get("content-encoding")

    def end(event):
        if size := event["encodedDataLength"]:
            path, encoding = paths[event["requestId"]]
            responses[len(responses)] = path, size, encoding

    network.on("Network.requestWillBeSent", begin)
    network.on("Network.responseReceived", answer)
    network.on("Network.loadingFinished", end)
    network.send("Network.enable")
    network.send("Network.emulateNetworkConditions", LINK)
    started = time.monotonic()
    yield responses.values()
    elapsed_s = time.monotonic() - started
    page.wait_for_load_state()
    network.detach()
    print(f"\n{name}: {elapsed_s:.1f} s, {count_bytes(responses.values())} bytes", *responses.values(), sep="\n")  # noqa: T201


def count_bytes(responses):
    return sum(size for _, size, _ in responses)


def test_an_invitation_needs_at_most_55_kb_and_no_page_is_compressed(campus, open_phone):
    invitation, page = invite(campus, "ben"), open_phone()
    with throttled(page, "An invitation") as responses:
        page.goto(invitation)
        expect(page.locator("[action='/activate/passkey'] button")).to_be_visible()
    assert 20_000 < count_bytes(responses) <= 55_000
    assert all(path.startswith("/static/") for path, _, encoding in responses if encoding)


def test_a_repeated_purchase_needs_at_most_13_kb_in_four_requests(campus, open_phone):
    invite(campus, "cafe", "--merchant=Café")
    page = activate(open_phone(), invite(campus, "anna"))
    call(campus.folder, "account", "deposit", "anna@UNI", "20", "--reason=cash", "--id=1").check_returncode()

    def buy(amount):
        page.goto(f"{campus.url}/to/cafe@UNI")
        page.locator("[name=amount]").fill(amount)
        button(page, "Bezahlen").click()
        expect(page.locator(".short-reference")).to_be_visible()

    buy("3")
    with throttled(page, "A repeated purchase") as responses:
        buy("4")
    assert 5_000 < count_bytes(responses) <= 13_000
    assert len(responses) <= 4
