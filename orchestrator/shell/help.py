"""The texts of `help` and `help COMMAND`. Each fits one screen of 80 columns and 24 lines."""

OVERVIEW = """\
login [USER]                      Log in with a password or an API key.
pay USER@BANK AMOUNT from BANK    Pay, as in: pay bob@HDFC 100 from ICICI
balance [BANK]                    Show your balances.
history [OPTIONS]                 List your transactions.
payment ID                        Show the status of one payment.
refund ID [AMOUNT]                Return a payment that you received.
outbox                            List the payments that are queued or recent.
menu                              Show the numbered menu.
logout                            Log out.
quit                              Leave the shell.

statement, watch                  Print statements, or follow new payments.
pay-group, pay-file               Pay several payees at once, or from a file.
authorize, capture, void          Reserve money, then collect or release it.
approve, mandate                  Pay a merchant's request, or manage mandates.
request, charge                   Collect money as a merchant.
password, sessions, key           Manage your password, sessions and API keys.

Type `help COMMAND` for details. Replace words in CAPITALS with your values.
Parts in [brackets] are optional. Put quotes around text that contains spaces."""

_FOR_AUDITORS = "Auditors can add `of USER` to view another user's accounts."
_LIKE_PAY = 'Like pay, this command accepts memo "...", id KEY and --force.'
_ORIGINAL = """\
ID is the transaction ID of the payment or authorization, which you can find
with `history --wide`. A merchant can also give the ID or idempotency key of
the payment request. With `of PAYER`, the command takes effect only if that
user is the payer."""

TOPICS = {
    "login": """\
login [USER]
    Log in. The shell asks for your password or an API key.""",
    "logout": """\
logout [everywhere]
    Log out of this session, or with `everywhere`, out of all your sessions.""",
    "sessions": """\
sessions
    List your active sessions.""",
    "password": """\
password
    Change your password. This also ends your other sessions, and revokes
    your API keys.""",
    "pay": """\
pay USER@BANK AMOUNT from BANK [memo "..."] [id KEY] [--force]
    Pay another account from your account at a bank.
    Example: pay bob@HDFC 1000 from ICICI memo "rent"
      id KEY     Set an idempotency key of your choice. The payment is made
                 only once, however often you run the command with this key.
      --force    Pay even if this looks like a repeat of an earlier payment.""",
    "pay-group": """\
pay-group USER@BANK AMOUNT [memo "..."] and USER@BANK AMOUNT ... from BANK
    Make 2 to 100 payments from your account at a bank, so that either all of
    them are made or none is. Each payment is called a leg of the group.
    Example: pay-group bob@HDFC 100 memo "rent" and charlie@SBI 50 from ICICI
    These options can follow the bank:
      memo "..." Set the memo of every leg that has none of its own.
      id KEY     Set an idempotency key of your choice. The group is paid
                 only once, however often you run the command with this key.
      --force    Pay even if this looks like a repeat of an earlier group.""",
    "pay-file": """\
pay-file FILE [id KEY] [OPTIONS]
    Make all payments in a workbook, a CSV file or a pain.001 file. The first
    two need `id KEY`, which identifies the file so that it is never paid twice.
      --dry-run        Check the file without paying anything.
      --all-or-nothing Make every payment or none. The file may then have
                       up to 100 payments, from one account.
      --allow-partial  Start even if the balance does not cover all rows.
                       The rows that do not fit are declined.
      --report PATH    Write the report of outcomes to PATH. By default, the
                       report is written next to the file.
      --encoding NAME  Read a CSV file that is not in UTF-8, for example
                       with --encoding windows-1252.
      --force          Pay even the rows that repeat earlier payments.""",
    "outbox": """\
outbox ls
    List the recent and queued payments that you made on this machine.
    Payments are queued while the gateway or a bank is unavailable.
outbox send
    Try to send your queued payments now.
outbox cancel ID
    Cancel a queued payment, or a whole group, that has never been sent.

To learn why the gateway is unavailable, run `cluster status`. The network
errors themselves are in logs/shell.log.""",
    "balance": f"""\
balance [BANK]
    Show your balance at one bank, or at all of your banks.

{_FOR_AUDITORS}""",
    "history": f"""\
history [OPTIONS]
    List your transactions, newest first. You can combine these options:
      -n COUNT             Show up to COUNT transactions instead of 20.
      kind refund,capture  Show only these kinds of transaction.
      outcome declined     Show only transactions with this outcome.
      with USER            Show only transactions with this user.
      ref TEXT             Show only transactions with this end-to-end ID.
      during 2026-12       Show only this month, day or range of dates.
      request ID           Show only the transactions of a payment request.
      under MANDATE        Show only the transactions under a mandate.
      --wide               Show the IDs and all text, even if the rows wrap.

{_FOR_AUDITORS}""",
    "payment": f"""\
payment ID
    Show one payment or payment group, by its ID or your idempotency key.

{_FOR_AUDITORS}""",
    "statement": f"""\
statement [PERIOD] [OPTIONS]
    Show a statement for each of your accounts. PERIOD is a month (2026-12),
    a day (2026-12-31) or a range of months or days (2026-04-01..2027-03-31).
    The default is the current month.
      at BANK          Show only your account at this bank.
      in ZONE          Use this time zone instead of the cluster's.
      --format FORMAT  Print the statement as csv, camt053 or camt053.08.

{_FOR_AUDITORS}""",
    "watch": """\
watch [--for 10s]
    Show new payments as they arrive, for the given time or until Ctrl-C.""",
    "refund": f"""\
refund ID [AMOUNT]
    Refund a payment that you received. Without AMOUNT, everything that has
    not been refunded yet is returned to the payer.

{_ORIGINAL}
{_LIKE_PAY}""",
    "authorize": f"""\
authorize USER@BANK AMOUNT from BANK [for 3d]
    Reserve money in your account for a payee to capture later. The
    reservation expires after 7 days, or after the time given with `for`.

{_LIKE_PAY}""",
    "capture": f"""\
capture ID [AMOUNT]
    Collect all or part of the money that a payer has authorized for you.
    Any remainder is released to the payer.

{_ORIGINAL}
{_LIKE_PAY}""",
    "void": f"""\
void ID
    Release the money that a payer has authorized for you, without
    collecting any of it.

{_ORIGINAL}
{_LIKE_PAY}""",
    "approve": """\
approve URL from BANK [accept AMOUNT] [--mandate]
    Show the payment request at URL, and pay it if you confirm. A script
    cannot be asked to confirm, so it must state the expected amount with
    `accept AMOUNT`, and agree to any mandate with --mandate.

A payment request is a link with which a merchant asks to be paid. It can
also ask for a mandate, which lets the merchant charge the payer later.""",
    "mandate": """\
mandate ls
    List the mandates that you have granted or received.
mandate revoke ID
    Revoke a mandate, so that no more charges can be made under it.""",
    "request": """\
request create AMOUNT to BANK [OPTIONS]
    Create a payment request for your account at BANK, and print its link.
      memo "..."    Describe to the payer what the request is for.
      for 3d        Keep the request open for this long instead of an hour.
      from PAYER    Allow only this user to pay the request.
      ref TEXT      Attach an end-to-end ID, such as an invoice number.
      id KEY        Create the request only once for this idempotency key.
      --manual      Only authorize the amount, for you to capture later.
      mandate AMOUNT per PERIOD
                    Also ask for a mandate to charge up to AMOUNT in each
                    calendar day, week, month, quarter or year. To count the
                    periods from the day of approval, write anchored_ before
                    the period, as in `per anchored_month`.
      each AMOUNT   Limit each charge under the mandate to this amount.
      until DAY     Set the last day on which the mandate is valid.
request ls [STATUS] [-n COUNT]
    List your payment requests. STATUS is open, paid, cancelled or expired.
request show ID
    Show one payment request. ID is its transaction ID or idempotency key.
request cancel ID
    Cancel a payment request that has not been paid.""",
    "charge": """\
charge MANDATE AMOUNT [memo "..."] [id KEY]
    Charge a payer under the mandate whose ID is MANDATE.""",
    "key": """\
key create NAME SCOPE,... [limit AMOUNT] [for 90d]
    Create an API key. The shell asks for your password. The scopes are read,
    requests, refunds, charge, webhooks and pay. A key with the scope pay
    needs `limit AMOUNT`, which is the most that it may pay in one day.
    With `for`, the key expires after the given time.
key ls
    List your API keys.
key revoke ID
    Revoke an API key permanently.""",
    "menu": """\
menu
    Show the numbered menu. Type a number to be prompted for the details.""",
    "help": """\
help [COMMAND]
    List all commands, or explain one of them.""",
    "quit": """\
quit
    Leave the shell. You can also type `exit`, or press Ctrl-D.""",
}
TOPICS["exit"] = TOPICS["quit"]
