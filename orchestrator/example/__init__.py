"""Examples to copy.

shop          a shop in one file, which imports nothing from this project
launcher      what `cluster shop` prepares for it as the demo merchant
plain_ledger  a connector for a bank whose ledger is one PostgreSQL table
"""
