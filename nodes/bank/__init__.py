"""A bank: a participant in two-phase commit with its own durable ledger. Run ``python -m nodes.bank --help``.

The path of a payment, which `nodes.gateway` describes up to here:

1. `service.BankService.Transact` reads the gateway's prepares from the stream.
2. `engine.BankEngine.receive` validates them, checks the initiator's `consent`, and queues them.
3. In the engine's next batch (`batch.process_batch`), `nodes.core.participant.Participant.prepare` places a hold
   in the `nodes.core.ledger` and votes. `nodes.storage.interface.BankStore.commit` makes that durable.
4. ``Transact`` sends the votes. The gateway's decision later takes the same path, and posts or releases the hold.

Beside that path, `main` assembles the process, `snapshot` retains the accounts for
auditors, and `gateway_client` registers the bank and inquires about in-doubt attempts.
"""
