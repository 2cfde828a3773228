"""The list of the latest payments."""

import json
from uuid import UUID

from orchestrator.admin.money.payments import read_latest
from orchestrator.config.paths import ClusterFolder
from tests.support.archives import archive_now


def test_the_latest_payments_continue_into_the_archives(tmp_path):
    folder = ClusterFolder(tmp_path)
    log = folder.transaction_log("gateway")
    folder.logs.mkdir()
    lines = [
        json.dumps({"sequence": n, "payment_id": str(UUID(int=n)), "payer": "bob@SBI" if n % 2 else "eve@SBI"})
        + "\n"
        for n in range(1, 7)
    ]
    log.write_text("".join(lines[:4]))
    archive_now(log)
    log.write_text("".join(lines[4:]) + '{"sequence": 7, "payer": "bob@S')
    assert [each["sequence"] for each in read_latest(folder, 3)] == [6, 5, 4]
    assert [each["sequence"] for each in read_latest(folder, 9, "bob")] == [5, 3, 1]
