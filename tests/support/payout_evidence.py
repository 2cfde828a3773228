"""Gives a real cluster the evidence that a payout run needs."""

from pathlib import Path

from interbank.v1.bank_statement_pb2 import ListUnmatchedTransfersRequest
from interbank.v1.payout_pb2 import ConfirmAccountRequest, ConfirmCorrectionRequest, GetPayoutEvidenceRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support.databases import alter


def vouch_for_accounts(folder: Path) -> None:
    """Confirm each correction, and each real account whose statements end before yesterday."""
    with connect_gateway(load_config(folder / "cluster.yaml")) as gateway:
        for account in gateway.call(ListUnmatchedTransfersRequest()).accounts:
            found = gateway.call(GetPayoutEvidenceRequest(bank=account.bank))
            for correction in found.corrections:
                gateway.call(ConfirmCorrectionRequest(id=correction.id, actor="dave", reason="only a fee"))
            if not found.statements.is_current:
                balance_minor = account.balance_minor if account.first_date else None
                gateway.call(
                    ConfirmAccountRequest(bank=account.bank, closing_balance_minor=balance_minor, actor="dave")
                )


def backdate_recoveries(folder: Path) -> None:
    """Let the recoveries of a stopped cluster have happened a day earlier, because no run starts on their day."""
    alter(folder / "state/gateway.db", "UPDATE truncation SET recovered_at_us = recovered_at_us - 86400000000")
