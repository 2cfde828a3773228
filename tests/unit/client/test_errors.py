"""The mapping from gRPC status codes to the errors of the client library."""

import pickle

import grpc
import pytest

import interbank as client
from interbank.errors import (
    CERTIFICATE_FIELD,
    DataLoss,
    IdempotencyConflict,
    Internal,
    InvalidArgument,
    NotFound,
    NotStarted,
    PermissionDenied,
    ResourceExhausted,
    SnapshotExpired,
    TlsError,
    Unauthenticated,
    Unavailable,
    from_rpc_error,
)
from nodes.rpc import errors as server_errors
from tests.unit.client.failed import Failed

CODE = grpc.StatusCode
CONNECT = "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:50052: "


@pytest.mark.parametrize(
    ("details", "message"),
    [
        ("CANCELLED", "the gateway dropped the call"),
        ("", "the gateway dropped the call"),
        ("Locally cancelled by application!", "Locally cancelled by application!"),
    ],
)
def test_a_call_dropped_by_the_gateway_is_distinguished_from_one_cancelled_here(details, message):
    assert str(from_rpc_error(Failed(CODE.CANCELLED, details))) == message


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (CODE.UNAVAILABLE, "HDFC is unavailable"),
        (CODE.DEADLINE_EXCEEDED, "HDFC did not respond in time"),
        (CODE.CANCELLED, "HDFC dropped the call"),
    ],
)
def test_an_error_names_the_node_that_was_called(code, message):
    assert str(from_rpc_error(Failed(code), "HDFC")) == message


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (CODE.CANCELLED, client.Cancelled),
        (CODE.UNKNOWN, Internal),
        (CODE.INVALID_ARGUMENT, InvalidArgument),
        (CODE.DEADLINE_EXCEEDED, client.DeadlineExceeded),
        (CODE.NOT_FOUND, NotFound),
        (CODE.ALREADY_EXISTS, Internal),
        (CODE.PERMISSION_DENIED, PermissionDenied),
        (CODE.UNAUTHENTICATED, Unauthenticated),
        (CODE.RESOURCE_EXHAUSTED, ResourceExhausted),
        (CODE.FAILED_PRECONDITION, client.FailedPrecondition),
        (CODE.ABORTED, SnapshotExpired),
        (CODE.OUT_OF_RANGE, InvalidArgument),
        (CODE.UNIMPLEMENTED, Internal),
        (CODE.INTERNAL, Internal),
        (CODE.UNAVAILABLE, Unavailable),
        (CODE.DATA_LOSS, DataLoss),
    ],
)
def test_every_status_code_has_its_error(code, kind):
    assert type(from_rpc_error(Failed(code, "why"))) is kind


def test_only_errors_that_end_a_payment_finally_are_rejections():
    kinds = (getattr(client, name) for name in client.__all__ if name != "PaymentRequest")
    refused = {kind for kind in kinds if isinstance(kind, type) and issubclass(kind, client.Rejected)}
    assert refused == {
        client.Rejected,
        client.FailedPrecondition,
        client.InvalidFile,
        client.DuplicateFile,
        client.UnderfundedFile,
        IdempotencyConflict,
        InvalidArgument,
        PermissionDenied,
        NotFound,
    }


@pytest.mark.parametrize(
    ("details", "kind"),
    [
        (CONNECT + "Failed to connect to remote host: Connection refused", NotStarted),
        (CONNECT + "Handshake read failed (Endpoint closing)", NotStarted),
        (CONNECT + "Socket closed", NotStarted),
        ("Socket closed", Unavailable),
        ("recvmsg:Connection reset by peer", Unavailable),
        (CONNECT + "Tls handshake failed (TSI_PROTOCOL_FAILURE): SSL_ERROR_SSL: error:1000007d", TlsError),
        (CONNECT + "Custom verification check failed with error: Hostname Verification Check failed.", TlsError),
    ],
)
def test_a_gateway_that_is_unavailable_or_hangs_is_not_taken_for_one_that_does_not_trust_us(details, kind):
    assert type(from_rpc_error(Failed(CODE.UNAVAILABLE, details))) is kind


@pytest.mark.parametrize("start", ["errors resolving", "DNS resolution failed for"])
def test_a_host_without_an_address_is_named_and_nothing_was_started(start):
    """A misspelt host was reported as a gateway that is unavailable, and its payments as unknown."""
    details = f"{start} pay.exmaple.org:50052: [field:hostname lookup error:... Domain name not found]"
    error = from_rpc_error(Failed(CODE.UNAVAILABLE, details))
    assert (type(error), str(error)) == (NotStarted, f"the gateway cannot be found: {details}")


def test_an_error_keeps_its_violations_and_its_retry_hint():
    refused = server_errors.InvalidArgument("amount", [("amount_minor", "must be more than 0")], None)
    error = from_rpc_error(Failed(refused.code, refused.message, refused.trailing_metadata()))
    assert error.violations == [("amount_minor", "must be more than 0")]
    busy = server_errors.ResourceExhausted("later", (), 0.5)
    assert from_rpc_error(Failed(busy.code, busy.message, busy.trailing_metadata())).retry_after_s == 0.5


def test_a_rejected_certificate_is_not_a_rejected_payment():
    revoked = server_errors.PermissionDenied("it was revoked", [(CERTIFICATE_FIELD, "it was revoked")])
    error = from_rpc_error(Failed(revoked.code, revoked.message, revoked.trailing_metadata()))
    assert (type(error), str(error)) == (TlsError, "it was revoked")


def test_every_error_of_the_library_can_be_pickled():
    """An error that cannot be unpickled leaves a pool of processes waiting forever."""
    named = [*(getattr(client, name) for name in client.__all__), *vars(client.errors).values()]
    kinds = {kind for kind in named if isinstance(kind, type) and issubclass(kind, Exception)}
    about_files = {client.InvalidFile, client.DuplicateFile, client.UnderfundedFile}
    for error in [
        InvalidArgument("message", [("memo", "long")]),
        *(kind([(2, "AM12", "message")], "salaries", "csv") for kind in about_files),
        *(kind("message") for kind in kinds - about_files - {InvalidArgument}),
    ]:
        again = pickle.loads(pickle.dumps(error))
        assert (type(again), str(again), vars(again)) == (type(error), str(error), vars(error))


def test_a_message_from_a_bank_is_attributed_to_it():
    assert (
        str(from_rpc_error(Failed(CODE.PERMISSION_DENIED, "you are revoked"), "SBI"))
        == "SBI reports: you are revoked"
    )


def test_unreadable_details_of_an_error_are_ignored():
    error = from_rpc_error(Failed(CODE.INTERNAL, "x", (("grpc-status-details-bin", b"\xff\xff"),)))
    assert (type(error), str(error)) == (Internal, "INTERNAL: x")
