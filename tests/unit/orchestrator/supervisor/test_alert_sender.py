"""The process that delivers an alert, against a local server whose CA was made by hand."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.plain_ca import plain_ca
from tests.support.webhooks import receiving


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "scheme"), [("heartbeat", "https"), ("message", "jsons")])
def test_an_alert_trusts_the_named_ca_and_otherwise_gives_the_reason(tmp_path, kind, scheme):
    def send(**trust):
        request = {"kind": kind, "url": f"{scheme}://localhost:{receiver.port}/s3cret", "title": "", "body": "Hi"}
        command = [sys.executable, "-m", "orchestrator.supervisor.alert_sender"]
        options = {"input": json.dumps(request), "env": os.environ | trust, "capture_output": True, "text": True}
        return subprocess.run(command, check=False, **options).stdout

    ca, context = plain_ca(tmp_path)
    with receiving(tmp_path / "requests", context) as receiver:
        assert send().endswith("(unable to get local issuer certificate)")
        answer = send(SSL_CERT_FILE=str(ca), REQUESTS_CA_BUNDLE=str(ca))
    assert answer.endswith("status 501") if kind == "heartbeat" else not answer  # The receiver takes no GET.
