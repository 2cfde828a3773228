"""The gateway, which coordinates two-phase commit between the banks.

Run ``python -m nodes.gateway --help`` to see its options.

After the interceptors in `nodes.rpc` have authenticated the caller, a payment takes this path:

1. `services.payments.PaymentService.Pay` validates the request, and `engine.PaymentEngine.pay` queues it.
2. The engine's next batch (`batch.process_batch`) looks up the idempotency key, and
   `nodes.core.coordinator.Coordinator.begin` produces a prepare request for each bank.
3. `banks.connection.BankConnection.send` puts the prepare requests on the bank's stream. `nodes.bank` describes
   how the bank votes.
4. `engine.PaymentEngine.bank_responded` queues the votes. In the next batch the coordinator decides, and
   `nodes.storage.interface.GatewayStore.commit` makes the decision durable. At this point the payment is
   committed.
5. The engine replies to ``Pay``, and then sends the decision to the banks.

Only the engine uses the store directly. Other components read and write it through `engine.PaymentEngine.query`,
or read it through `engine.PaymentEngine.read`.

Other modules support that path:

- `main` assembles the process.
- `registry` stores changes to the users and the admitted banks, and `access` makes those changes take effect.
- `opening` opens the users' accounts at their banks.
- `auth` manages sessions.
- `snapshots` and `barrier` take consistent snapshots, which `balance_monitor` uses to check that the ledgers
  balance.
- `status` reports the gateway's state to operators.
- `transaction_log` and `audit_log` write the log files that people read.
"""
