"""The commands about accounts, payments, settlement and audits."""
