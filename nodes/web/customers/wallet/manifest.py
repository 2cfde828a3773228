"""The web app manifest, with which a phone adds the wallet to its home screen."""

from fastapi import APIRouter, Response
from fastapi.responses import JSONResponse

from nodes.web.base.state import CurrentConsole

router = APIRouter()


@router.get("/manifest.webmanifest")
async def manifest(console: CurrentConsole) -> Response:
    """Describe the wallet to anybody, because a browser sends no cookies with this request."""
    icons = [
        {"src": f"/static/icon-{px}.png", "sizes": f"{px}x{px}", "type": "image/png", "purpose": "any maskable"}
        for px in (192, 512)
    ]
    app = {"name": console.config.operator_name, "start_url": "/account", "scope": "/", "display": "standalone"}
    return JSONResponse(app | {"icons": icons}, media_type="application/manifest+json")
