"""The wallet's scanner, in a Chromium whose camera is a video file, on a phone that is set to German.

To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import json
import re

import pytest
import segno
from playwright.sync_api import expect

from nodes.security.passwords import hash_password
from tests.support.browser import PHONE, button, launch_chromium, look_at
from tests.support.replicated import ReplicatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

GERMAN_PHONE = {"viewport": PHONE, "locale": "de-DE"}
WIDTH, HEIGHT = 640, 480
SECRET = "A" * 43
RECORD_TRACKS = """
const open = navigator.mediaDevices.getUserMedia.bind(navigator.mediaDevices);
window.tracks = [];
navigator.mediaDevices.getUserMedia = async (wanted) => {
  const stream = await open(wanted);
  tracks.push(...stream.getTracks());
  await window.answer;
  return stream;
};
window.hide = (value) => {
  Object.defineProperty(document, "hidden", { value, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
};
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scan")
    with ReplicatedCluster(folder, is_web=True, has_sbi=False, lease_duration="5s") as cluster:
        file = folder / "users.json"
        carla = {"name": "carla", "role": "customer", "password_hash": hash_password("carla123")}
        carla |= {"accounts": {"HDFC": 500}, "merchant": {"name": "Front Desk", "cashier": True}}
        file.write_text(json.dumps({"users": [*json.loads(file.read_text())["users"], carla]}))
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    """Chromium reads this file again whenever a page starts the camera."""
    path = tmp_path_factory.mktemp("camera") / "camera.y4m"
    film(path, "")
    return path


@pytest.fixture(scope="module")
def browser(video):
    fakes = "--use-fake-device-for-media-stream", "--use-fake-ui-for-media-stream"
    with launch_chromium(*fakes, f"--use-file-for-fake-video-capture={video}") as browser:
        yield browser


def film(path, text):
    """Write a video of one frame, which shows the QR code of ``text`` on grey, or nothing if ``text`` is empty."""
    rows = []
    if text:
        modules = segno.make_qr(text).matrix_iter(scale=6, border=3)
        rows = [bytes(50 if is_dark else 210 for is_dark in row).center(WIDTH, b"\x80") for row in modules]
    brightness = (b"\x80" * WIDTH * ((HEIGHT - len(rows)) // 2) + b"".join(rows)).ljust(WIDTH * HEIGHT, b"\x80")
    header = f"YUV4MPEG2 W{WIDTH} H{HEIGHT} F5:1 Ip A1:1 C420jpeg\nFRAME\n".encode()
    new = path.with_suffix(".new")  # A camera that is still running has the old file mapped into its memory.
    new.write_bytes(header + brightness + b"\x80" * (WIDTH * HEIGHT // 2))
    new.replace(path)


def scan(page, video, text):
    film(video, text)
    page.get_by_role("link", name="Scannen", exact=True).click()


def assert_state(page, state):
    expect(page.locator("#scanner [data-state]:visible")).to_have_attribute("data-state", state)


def assert_refuses(page, video, text):
    film(video, text)
    page.goto("/scan")
    expect(page.locator("[data-state=foreign]"), text).to_be_visible()


def own_link(page):
    """Return the link in the QR code of the page's user."""
    page.goto("/account/receive/poster")
    return page.locator(".poster code").inner_text()


def pay(page, amount=""):
    if amount:
        page.locator("[name=amount]").fill(amount)
    page.locator("form button.primary").click()
    return page.locator(".short-reference").inner_text()


@pytest.mark.ci
def test_a_member_is_topped_up_and_buys_by_scanning_and_a_forged_code_opens_nothing(cluster, open_page, video):
    member, stall = (open_page(cluster, user, **GERMAN_PHONE) for user in ("bob", "shop"))
    member_link, stall_link = own_link(member), own_link(stall)
    desk = open_page(cluster, "carla", "/account/desk", **GERMAN_PHONE)
    look_at(desk, "scan-desk")
    scan(desk, video, member_link)
    pay(desk, "43,21")

    fetched = []
    member.on("request", lambda request: fetched.append(request.url))
    member.goto("/account")
    expect(member.locator(".history tr").first).to_contain_text("43,21")
    look_at(member, "scan-wallet")
    assert not [url for url in fetched if re.search("scan|jsQR", url)]
    scan(member, video, stall_link.replace("//", "//evil.example/"))
    assert_state(member, "foreign")
    look_at(member, "scan-foreign")
    member.get_by_role("link", name="Abbrechen").click()

    stall.goto("/account/receive/payments")
    scan(member, video, stall_link)
    reference = pay(member, "3,50")
    expect(stall.locator(".received li").first).to_contain_text(reference)


def test_a_member_pays_a_request_whose_code_the_cash_desk_refuses(cluster, open_page, video):
    link = re.search(r"http\S+/pay/[\w-]{43}", cluster.shell("shop", "request create 4 to HDFC"))[0]
    assert_refuses(open_page(cluster, "carla", **GERMAN_PHONE), video, link)
    member = open_page(cluster, "bob", **GERMAN_PHONE)
    scan(member, video, link)
    assert pay(member)
    assert member.url.startswith(link)


def test_no_other_code_opens_anything(cluster, open_page, video):
    page = open_page(cluster, "bob", **GERMAN_PHONE)
    origin, _, account = own_link(page).partition("/to/")
    path, host = f"/to/{account}", origin.partition("//")[2]
    paths = [f"/activate#{SECRET}", f"/till/pair#{SECRET}", f"/login?next={path}", "/login/HDFC", "/", ""]
    paths += [f"/pay/{SECRET}?wallet", f"/pay/{SECRET}/login", f"{path}/../../activate", f"{path}#x", f"{path}\n"]
    paths += ["/to/..%2Flogin@HDFC", "/to/\\evil.example@HDFC", f"//evil.example{path}"]
    paths += [f"/send/{account}~00000000-0000-0000-0000-000000000000"]
    origins = [f"{origin}@evil.example", f"{origin}.evil.example", f"{origin}0", f"http://evil.example@{host}"]
    origins += [f"https://{host}", origin[:-1] + "x", f"javascript:alert(1)//{origin}", f" {origin}", ""]
    for text in [*(origin + each for each in paths), *(each + path for each in origins), "WIFI:S:Mensa;;"]:
        assert_refuses(page, video, text)


def test_only_the_scanner_may_use_the_camera(cluster, open_page):
    page = open_page(cluster, "bob", **GERMAN_PHONE)
    ask = "navigator.mediaDevices.getUserMedia({video: true}).then(() => 'allowed', (error) => error.name)"
    for path, answer in (
        ("/account", "NotAllowedError"),
        ("/to/shop@HDFC", "NotAllowedError"),
        ("/scan", "allowed"),
    ):
        page.goto(path)
        assert page.evaluate(ask) == answer, path


def test_the_camera_is_off_while_the_page_is_hidden_even_if_it_was_still_starting(cluster, open_page, video):
    page = open_page(cluster, "bob", **GERMAN_PHONE)
    page.add_init_script(RECORD_TRACKS)
    scan(page, video, "")
    assert_state(page, "scanning")
    look_at(page, "scan-scanning")
    states = "tracks.map((track) => track.readyState)"
    assert page.evaluate(f"hide(true), {states}") == ["ended"]

    page.evaluate("window.answer = new Promise((resolve) => (window.allow = resolve)), hide(false)")
    page.wait_for_function("() => tracks.length === 2")
    page.evaluate("hide(true), allow(), hide(false)")
    assert_state(page, "scanning")
    assert page.evaluate(states) == ["ended", "ended", "live"]


@pytest.mark.parametrize(("error", "state"), [("NotAllowedError", "refused"), ("NotFoundError", "missing")])
def test_a_camera_that_does_not_start_is_explained_and_can_be_tried_again(cluster, open_page, video, error, state):
    page = open_page(cluster, "bob", **GERMAN_PHONE)
    page.add_init_script(
        f"navigator.mediaDevices.getUserMedia = () => Promise.reject(new DOMException('', '{error}'))"
    )
    scan(page, video, "")
    assert_state(page, state)
    look_at(page, f"scan-{state}")
    page.evaluate("delete navigator.mediaDevices.getUserMedia")
    button(page, "Erneut versuchen").click()
    assert_state(page, "scanning")


def test_a_decoder_that_does_not_arrive_is_explained_and_can_be_tried_again(cluster, open_page, video):
    page = open_page(cluster, "bob", **GERMAN_PHONE)
    page.route("**/jsQR.js*", lambda route: route.abort(), times=1)
    scan(page, video, "Hello")
    assert_state(page, "offline")
    button(page, "Erneut versuchen").click()
    assert_state(page, "foreign")
