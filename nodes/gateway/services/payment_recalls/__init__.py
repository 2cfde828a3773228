"""Payment recalls between banks (`nodes.core.payment_recalls`).

`requests` creates them, `answers` has the answers of the payee's bank and of the operator,
`reminders` tells a bank what waits for it, and `service` serves the operator. The banks' calls arrive
through `nodes.gateway.services.bank_desk`, and `nodes.gateway.services.recall_cases` reads them.
"""
