"""The scanner, which reads a QR code with the camera, and opens only this cluster's payment links.

It is a page of its own, so that no other page loads the decoder or may use the camera. The decoder,
static/vendor/jsQR.js, is the unchanged ``dist/jsQR.js`` of the npm package jsqr 1.4.0. Safari and Firefox have no
decoder of their own, and the package qr-scanner starts a worker in a way that the content security policy forbids.
"""

from fastapi import APIRouter, Request, Response

from interbank.v1 import checkout_pb2
from nodes.web.base.links import ACCOUNT_CODE, REQUEST_CODE
from nodes.web.base.pages import page
from nodes.web.base.sessions import CurrentSession, requires_role_for

router = APIRouter()


@router.get("/scan", dependencies=[requires_role_for(checkout_pb2.ApproveRequest)])
async def show(request: Request, session: CurrentSession) -> Response:
    """Show the scanner. A cashier's opens only an account's code, because her float pays no requests."""
    request.state.uses_camera = True
    paths = ACCOUNT_CODE if session.is_cashier else f"{ACCOUNT_CODE}|{REQUEST_CODE}"
    return page(request, "scan.html.j2", paths=paths)
