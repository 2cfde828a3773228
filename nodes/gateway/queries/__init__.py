"""The read side of the services: lookups, lists, searches and statements. Nothing here changes a record.

lookup         finds the transaction that a caller refers to, and recognizes a repeated request
views          builds the messages that callers see, with the fields that a follow-on inherits
balances       asks the banks for a user's balances
history        lists and filters a user's payments, as `search` does for operators
events         derives a user's events and their cursors
statements     computes account statements and their balances, as `window_accounts` does for a settlement window
sales          totals a merchant's day
tills          builds what a till may see of its stall
figures        totals the whole cluster's last 30 days
people         finds users by name
payees         tells a payer who owns an account
funding        finds the attempts at a row of deposits or withdrawals, from which `batches` derives a preview
payouts        checks that a payout withdraws no more than the stalls are owed
proposal_text  describes a proposed change for the second approver
"""
