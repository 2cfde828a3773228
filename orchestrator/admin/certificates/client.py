"""The operator's client for one process's CertificateService. It uses HTTP for web processes, otherwise gRPC."""

import socket
import ssl
from base64 import b64encode
from dataclasses import replace
from typing import Any, cast

import grpc
import httpx
from cryptography import x509
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from interbank.deadlines import Deadlines
from interbank.names import Identity, split_address
from interbank.sanitize import escape_unprintable
from interbank.tls import NO_REVOCATIONS, Tls, dial_blocking
from interbank.v1 import certificate_pb2 as pb
from nodes.rpc.calls import UnaryRequest, find_method
from nodes.security.proofs import PROOF_HEADER, call_statement, prove, verify_proof
from nodes.security.revocation_list import SignedList
from orchestrator.admin.monitoring.deployment import web_url
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.pki.x509 import certificate_pem

_SERVICE = pb.DESCRIPTOR.services_by_name["CertificateService"]
_DEADLINES = Deadlines()
"""These do not grow with the payment timeout, so that the process being revoked cannot delay a revocation long."""
_DETAILS_MAX = 300


class CallFailed(Exception):
    """A call to a process has failed. The message gives the reason, but not the name of the process."""


class Unreachable(CallFailed):
    """Nothing listens at the process's address."""


class CertificateClient:
    """A client that calls the process ``member`` with the operator's certificate ``tls``.

    The process must authenticate as ``identity``. Every method can raise `CallFailed`.
    """

    def __init__(self, config: ClusterConfig, member: Member, identity: Identity, tls: Tls) -> None:
        self._address = member.address
        self._url = web_url(config, member) if member.node in config.web else ""
        self._identity = identity
        self._tls = tls

    def get_certificate(self) -> pb.GetCertificateResponse:
        """Return the certificate and the revocation lists that the process reports."""
        return self._call(pb.GetCertificateRequest())

    def update_revocations(self, signed: SignedList) -> None:
        """Send a signed revocation list to the process, which starts to enforce it."""
        self._call(pb.UpdateRevocationsRequest(revocation_list=signed.pem))

    def create_signing_request(self) -> bytes:
        """Ask the process for a certificate signing request, and return the request.

        The process must sign the request with a certificate that is neither revoked nor expired.
        """
        response = self._call(pb.CreateSigningRequestRequest())
        try:
            verify_proof(response.proof, response.signing_request, self._identity, self._tls)
        except ValueError as error:
            raise CallFailed(str(error)) from None
        return bytes(response.signing_request)

    def install_certificate(self, certificate: x509.Certificate) -> None:
        """Install a certificate that was issued for the process's signing request."""
        self._call(pb.InstallCertificateRequest(certificate=certificate_pem(certificate)))

    def _call[Response](self, request: UnaryRequest[Response]) -> Response:
        # gRPC has one status for a process that is down and for one that fails the handshake.
        try:
            socket.create_connection(split_address(self._address), _DEADLINES.connect_s).close()
        except OSError:
            raise Unreachable(f"it cannot be reached at {self._address}") from None
        method = find_method(type(request))
        send = self._post if self._url else self._invoke
        encoded = send(method.name, cast("Message", request).SerializeToString())
        try:
            return cast("Response", GetMessageClass(method.output_type).FromString(encoded))
        except DecodeError:
            raise CallFailed("its response is invalid") from None

    def _invoke(self, method: str, request: bytes) -> bytes:
        # A process whose certificate is revoked must be reached too, to be told so. No call carries a secret.
        tls = replace(self._tls, revoked=NO_REVOCATIONS)
        with dial_blocking(self._address, tls, self._identity) as channel:
            call: Any = channel.unary_unary(f"/{_SERVICE.full_name}/{method}")
            try:
                return bytes(call(request, timeout=_DEADLINES.attempt_s))
            except grpc.RpcError as error:
                raise _failure(error.details() or error.code().name) from None

    def _post(self, method: str, request: bytes) -> bytes:
        tls = self._tls
        context = ssl.create_default_context(cadata=tls.ca_pem.decode())
        context.load_cert_chain(tls.files.certificate, tls.files.key)
        proof = prove(tls, call_statement(method, self._identity))
        try:
            with httpx.Client(verify=context, trust_env=False, timeout=_DEADLINES.attempt_s) as client:
                response = client.post(
                    f"{self._url.partition('://')[0]}://{self._address}/certificates/{method}",
                    content=request,
                    headers={PROOF_HEADER: b64encode(proof.SerializeToString()).decode()},
                    extensions={"sni_hostname": self._identity.tls_name},
                )
            if response.is_success:
                return response.content
            raise _failure(str(response.json()["detail"]))
        except httpx.HTTPError as error:
            raise _failure(str(error) or type(error).__name__) from None
        except ValueError, LookupError, TypeError:
            raise CallFailed("its response is invalid") from None


def _failure(details: str) -> CallFailed:
    return CallFailed(escape_unprintable(details[:_DETAILS_MAX]))
