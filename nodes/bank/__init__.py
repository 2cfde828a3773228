"""A bank node, which takes part in two-phase commit and keeps its own durable ledger.

Run ``python -m nodes.bank --help`` to see its options.

`nodes.gateway` describes how a payment reaches the bank. The payment then takes this path:

1. `service.BankService.Transact` reads the gateway's prepare requests from the stream.
2. `engine.BankEngine.receive` validates the requests, checks the initiator's `consent`, and queues them.
3. In the engine's next batch (`batch.process_batch`), `nodes.core.participant.Participant.prepare` places a hold
   in the `nodes.core.ledger` and votes. `nodes.storage.interface.BankStore.commit` makes the hold durable.
4. ``Transact`` sends the votes. The gateway's decision later takes the same path, and either posts or releases the
   hold.

Other modules support that path. `main` assembles the process, `snapshot` gives auditors a stable view of the
accounts, and `gateway_client` registers the bank with the gateway and asks for the decisions on in-doubt attempts.
`recover` rebuilds a lost ledger from the running gateway, with `roll_forward`.

A bank with its own ledger calls that ledger through `connector`, and compares the two in `reconciliation`.
"""
