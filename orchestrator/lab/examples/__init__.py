"""Example programs that you can copy and adapt.

shop          a shop in one file, which imports nothing from this project
launcher      the setup that `cluster shop` performs for that shop as the demo merchant
plain_ledger  a connector for a bank whose ledger is one PostgreSQL table
"""
