"""Serves CertificateService over HTTP, as ``POST /certificates/<method>`` with protobuf messages as bodies.

The operator authenticates with a signed statement (`nodes.security.proofs`), which is sent base64-encoded in
`PROOF_HEADER`. The signature does not need to cover the body, because a process accepts only material that the CA
has signed.
"""

from base64 import b64decode

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from interbank.names import Identity, PeerKind
from interbank.tls import Tls
from interbank.v1 import certificate_pb2 as pb
from nodes.http_server.problems import Problem, invalid_request, to_problem
from nodes.rpc.certificate_service import CertificateService
from nodes.rpc.errors import InvalidArgument, RpcError
from nodes.security.proofs import PROOF_HEADER, call_statement, verify_proof

METHODS = {
    f"/certificates/{method.name}": method
    for method in pb.DESCRIPTOR.services_by_name["CertificateService"].methods
}
_BODY_BYTES_MAX = 1024 * 1024


async def respond(service: CertificateService, tls: Tls, request: Request) -> Response:
    """Handle a request for one of `METHODS`. ``tls`` is the TLS configuration of the process that serves it."""
    method, operator = METHODS[request.scope["path"]], Identity(tls.identity.cluster, PeerKind.OPERATOR)
    try:
        proof = pb.Proof.FromString(b64decode(request.headers.get(PROOF_HEADER, "")))
        verify_proof(proof, call_statement(method.name, tls.identity), operator, tls)
    except (ValueError, DecodeError) as error:
        return Problem(
            403, "permission_denied", f"only the operator may call {method.name}: {error}"
        ).to_response()
    request.state.body_bytes_max = _BODY_BYTES_MAX
    try:
        message = GetMessageClass(method.input_type).FromString(await request.body())
        result = await getattr(service, method.name)(message, None)
    except DecodeError:
        return invalid_request(("body", f"must be a {method.input_type.name}")).to_response()
    except (HTTPException, ClientDisconnect) as error:
        return to_problem(error).to_response()
    except RpcError as error:
        status, code = (400, "invalid_request") if isinstance(error, InvalidArgument) else (409, "conflict")
        return Problem(status, code, error.message).to_response()
    return Response(result.SerializeToString(), media_type="application/protobuf")
