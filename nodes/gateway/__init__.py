"""The gateway: the coordinator of two-phase commit between the banks. Run ``python -m nodes.gateway --help``.

The path of a payment, after the interceptors of `nodes.rpc` have authenticated the caller:

1. `services.payments.PaymentService.Pay` validates the request, and `engine.PaymentEngine.pay` queues it.
2. The engine's next batch (`batch.process_batch`) looks up the idempotency key, and
   `nodes.core.coordinator.Coordinator.begin` produces a prepare for each bank.
3. `banks.connection.BankConnection.send` puts the prepares on the bank's stream. `nodes.bank` describes how the
   bank votes.
4. `engine.PaymentEngine.bank_responded` queues the votes. In the next batch the coordinator decides, and
   `nodes.storage.interface.GatewayStore.commit` makes the decision durable. The payment is committed here.
5. The engine replies to ``Pay``, and then sends the decision to the banks.

Only the engine uses the store. Everything else reads and writes it through `engine.PaymentEngine.query`,
or reads it through `engine.PaymentEngine.read`.

Beside that path, `main` assembles the process, `registry` changes the users and the admitted banks, `access` puts
them into force, `opening` opens their accounts, `auth` manages sessions, `snapshots` and `barrier` take
consistent snapshots, `balance_monitor` checks with them that the ledgers balance, `status` reports to operators,
and `transaction_log` and `audit_log` write the files that people read.
"""
