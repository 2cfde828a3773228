"""`cluster payout check` leads to the way out of each stop."""

from datetime import UTC

from interbank.v1 import payout_pb2 as pb
from orchestrator.admin.money.payout_evidence import describe, to_json


def test_a_restored_server_is_told_to_recover_instead_of_uploading_statements():
    found = pb.GetPayoutEvidenceResponse(is_stopped=True, has_gone_back=True, statements={"is_current": False})
    text = "\n".join(describe("UNION", found, "EUR", UTC))
    assert all(option in text for option in ("--from-repository", "--keep-local"))
    assert "deposit-statement" not in text
    assert to_json(found)["has_gone_back"]
