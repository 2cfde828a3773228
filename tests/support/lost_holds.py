"""Holds at two banks for a payment that the gateway has no record of."""

from tests.support.databases import alter

LOST = "01890a5d-ac96-774b-bcce-b302099a8057"
HOLDS = {"ICICI": ("alice", "@HDFC/INR"), "HDFC": ("@ICICI/INR", "bob")}
"""The accounts of each bank's hold for a payment of ₹7 whose decision was lost with the gateway's database."""


def insert_holds(cluster, payment_id=LOST):
    key = f"x'{payment_id.replace('-', '')}', 'alice', 1"
    for bank, (debit, credit) in HOLDS.items():
        alter(
            cluster.folder / "state" / f"{bank}.db",
            "INSERT INTO hold (payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency,"
            f" at_us) VALUES ({key}, '{debit}', '{credit}', 700, 'INR', 1700000000000000)",
            f"UPDATE account SET held = held + 700 WHERE name = '{debit}'",
        )
