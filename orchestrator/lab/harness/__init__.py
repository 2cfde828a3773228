"""The harness for experiments on real clusters, in the manner of Jepsen.

cluster         a temporary cluster, or a handle to an existing one
workload        clients that pay and read, and record a history of every response
kinds           clients that order every other kind of transaction, and a model of their accounts
checkout        a merchant and its customers, who race for payment requests and mandates
checkout_model  the rules that their history must satisfy
outbox_client   client processes that pay from an outbox and can be killed
authenticator   a passkey in software
checker         the invariants that a history and a cluster must satisfy
report          percentiles, JUnit XML and self-contained HTML pages
"""
