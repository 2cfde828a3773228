"""Failed handshakes leave at most one line a second in the log, with their number and their reasons."""

import asyncio
import json
import os

import pytest

from nodes.rpc.failed_handshakes import FailedHandshakes
from nodes.telemetry.logs import open_event_log

PRINTED = (
    "I1125 03:42:19.400304   31711 ssl_transport_security.cc:2563] Handshake failed with error SSL_ERROR_SSL:"
    " error:100000c0:SSL routines:OPENSSL_internal:{}\n"
)
NO_CERTIFICATE = PRINTED.format("PEER_DID_NOT_RETURN_A_CERTIFICATE: Invalid certificate verification context")
EXPIRED = PRINTED.format("CERTIFICATE_VERIFY_FAILED: certificate has expired")


@pytest.fixture
def printed(tmp_path):
    with (tmp_path / "node.stderr").open("a") as file:
        yield file


@pytest.fixture
def told(tmp_path):
    log = open_event_log(tmp_path / "node.log", "node")

    def read():
        lines = map(json.loads, (tmp_path / "node.log").read_text().splitlines())
        return [(line["count"], line["reasons"]) for line in lines if line["event"] == "handshakes_failed"]

    read.log = log
    return read


def write(file, text):
    file.write(text)
    file.flush()


def test_handshakes_that_failed_since_the_last_look_are_counted_by_reason(printed, told):
    write(printed, EXPIRED)
    failed = FailedHandshakes(told.log, printed.fileno())
    failed.look()
    assert not told(), "what was there before is another process's"
    write(printed, NO_CERTIFICATE * 3 + "fatal: something else\n" + EXPIRED)
    failed.look()
    failed.look()
    assert told() == [
        (4, {"PEER_DID_NOT_RETURN_A_CERTIFICATE": 3, "CERTIFICATE_VERIFY_FAILED: certificate has expired": 1})
    ]


def test_an_unfinished_line_is_read_once_it_is_complete(printed, told):
    failed = FailedHandshakes(told.log, printed.fileno())
    write(printed, EXPIRED[:-10])
    failed.look()
    assert not told()
    write(printed, EXPIRED[-10:])
    failed.look()
    assert [count for count, _ in told()] == [1]


def test_a_file_that_was_truncated_is_not_read_twice(printed, told):
    failed = FailedHandshakes(told.log, printed.fileno())
    write(printed, EXPIRED * 100)
    failed.look()
    printed.truncate(len(EXPIRED) * 10)
    failed.look()
    write(printed, NO_CERTIFICATE)
    failed.look()
    assert [count for count, _ in told()] == [100, 1]


def test_a_flood_is_read_in_part_and_reported_in_one_line(printed, told):
    failed = FailedHandshakes(told.log, printed.fileno())
    write(printed, EXPIRED * 20_000)
    failed.look()
    [(count, _)] = told()
    assert 4000 < count < 20_000


async def test_nothing_is_read_if_stderr_is_not_a_file(told):
    reading, writing = os.pipe()
    await asyncio.wait_for(FailedHandshakes(told.log, writing).run(), 5)
    os.close(reading)
    os.close(writing)
    assert not told()
