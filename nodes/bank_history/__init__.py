"""The part of the gateway's records from which a bank's ledger is rebuilt (`nodes.bank.roll_forward`).

queries  the gateway's side: each query reads one page, and returns only what the bank may know
reader   the bank's side, which sends those queries to an open database or to the running gateway
dropped  lists the postings that a recovery drops
"""
