"""The scanner's vendored decoder. tests/e2e/test_scan.py runs the scanner."""

import hashlib

from nodes.web.base.static_files import read_static_files

JSQR_1_4_0_SHA256 = "bc40c8a15196236b2314db0856f72ca0b49980cd5413b8c852a7349f5fee0859"


def test_the_decoder_is_the_published_file():
    decoder = read_static_files(["nodes.web.customers.payer"])["/static/vendor/jsQR.js"]
    assert hashlib.sha256(decoder.body).hexdigest() == JSQR_1_4_0_SHA256
