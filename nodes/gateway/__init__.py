"""The gateway, which coordinates two-phase commit between the banks.

Run ``python -m nodes.gateway --help`` to see its options.

After the interceptors in `nodes.rpc` have authenticated the caller, a payment takes this path:

1. `services.payments.service.PaymentService.Pay` validates the request, and `engine.PaymentEngine.pay` queues it.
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

Each module or package imports only from those that follow it in this list:

- `main` starts and stops the process, `components` builds its services, and `options` is its command line.
- `services` contains the features, with one package for each subject.
- `access` applies each change of the registry to the sessions, limits, bank connections and accounts.
- `auth` determines who is calling, and what the caller must confirm.
- `registry` maintains the users and the admitted banks.
- `logs` writes the log files, and `monitoring` reports the gateway's state.
- `engine` decides transactions.
- `banks` exchanges messages with the banks.
- `batch` is one step of the engine, `fields` validates requests, and `rejections` explains refusals.
"""
