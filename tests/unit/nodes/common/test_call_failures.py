"""What an event says about a call that has failed."""

import pytest

from nodes.common.call_failures import explain_failure

CONNECT = "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:5: "


@pytest.mark.parametrize(
    ("code", "details", "text"),
    [
        ("UNAVAILABLE", "Stream removed (recvmsg:Connection reset by peer (104))", "the connection was lost"),
        ("UNAVAILABLE", "Socket closed", "the connection was lost"),
        (
            "UNAVAILABLE",
            CONNECT + "Failed to connect to remote host: Connection refused",
            "the connection was refused",
        ),
        ("UNAVAILABLE", CONNECT + "certificate has expired: OK", "the connection failed: certificate has expired"),
        ("UNAVAILABLE", "HDFC is not serving: its disk is full", "HDFC is not serving: its disk is full"),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", "the call timed out"),
        ("PERMISSION_DENIED", "the certificate is revoked", "PERMISSION_DENIED: the certificate is revoked"),
    ],
)
def test_the_texts_of_grpc_are_replaced_and_those_of_a_node_are_kept(code, details, text):
    assert explain_failure(code, details) == text
