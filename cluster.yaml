# The cluster: a gateway and the banks that it coordinates. `cluster up` starts the nodes with
# flags made from this file; they do not read it themselves. Settings that are commented out
# show their defaults.

# The cluster's name, which is part of every certificate and token.
name: payments.local

# The currency of all accounts (ISO 4217), and of the amounts in this file and in users.json.
# currency: INR

# The time zone (IANA name, such as Asia/Kolkata) in which a calendar day begins and ends, as for daily limits.
# time_zone: UTC

# How far the clocks of two nodes may differ. Beyond that, a node with a wrong clock takes no part in payments until
# its clock is corrected. See docs/how-to/clocks.md.
# max_clock_offset: 30s

# standard or test. Only a test cluster permits failpoints, and network faults between its nodes.
# profile: standard

# Whether operators may kill nodes and start a load from the console. Off by default; never with real money.
demo: true

gateway:
  # host:port that clients and banks connect to. On a machine with many outgoing connections, use ports below 32768
  # for all nodes: the kernel assigns higher ones as ephemeral ports, which a node cannot bind meanwhile.
  address: localhost:50052
  # What the gateway binds, if `address` is not this machine's own, as behind NAT or in a container: 0.0.0.0, '[::]'
  # or host:port. Commands and banks on this machine then connect here. A bank has the same setting.
  # listen: localhost:50052
  # A payment is declined if its banks have not voted within this time. Raise it for distant or slow banks: the
  # deadlines of other calls between nodes grow in proportion. See docs/how-to/configuration.md.
  # payment_timeout: 2s
  # Limits for each client. Over them it gets RESOURCE_EXHAUSTED with a retry delay, and `status` counts that. The
  # rate limit is in requests per second, and each payment of a batch counts as one.
  # limits: {max_concurrent_calls: 256, rate_limit: off}
  # The folder of the commit log, from which `cluster recover gateway` rebuilds a lost database exactly. Put it on
  # another disk than the database, and protect it like a backup. See docs/how-to/backup.md.
  # commit_log: commit-log
  # A PostgreSQL database in place of the SQLite file in state/, here or for any bank. docs/how-to/configuration.md has the
  # other keys, and `cluster init --replicated` writes a complete example.
  #   database: postgresql://gateway@db.example.org/gateway
  #   password_file: gateway.password
  # With PostgreSQL, a list in place of `address` runs several replicas, one of which leads.
  #   replicas: [localhost:50052, localhost:50053]
  # Where to serve metrics, liveness and readiness over HTTP. By default, nowhere.
  #   monitoring: localhost:9464

# Any number of banks, each with its own database in state/. A name has up to 32 letters and digits, with
# single hyphens between them.
banks:
  HDFC:
    address: localhost:60051
    # The most that this bank may owe the others until it has settled; by default there is no cap. `cluster up`
    # applies a change to a running cluster. The limits of users are in users.json. See docs/how-to/limits.md.
    #   net_debit_cap: 50,000.00
    # For payment files and statements, a bank may have a BIC, such as `bic: HDFCINBB`.
    # A bank may keep its money in a ledger of its own: see `ledger` in docs/how-to/own-ledger-operations.md.
    # The OpenID provider at which the customers whom this bank enrols log in. See docs/how-to/bank-customers.md.
    #   oidc: {issuer: "https://id.hdfc.example", client_id: payments, client_secret_file: certs/HDFC-oidc.secret}
  ICICI:
    address: localhost:60052
  SBI:
    address: localhost:60053
  # A remote bank: `cluster up` does not start it, and `cluster export AXIS` writes the files to copy to its
  # host. That host must be able to reach gateway.address.
  # AXIS:
  #   address: axis.example.org:60053
  #   runs: elsewhere

# Exports let only the gateway, a bank's own replicas and the console connect to a bank. List any other networks from
# which operators run commands, such as [10.1.0.6/32]. See docs/how-to/multiple-hosts.md.
# bank_firewall: {enabled: true, allow: []}

# The HTTP API and its webhooks; see docs/how-to/http.md. Remove this section or the next to switch it off.
api:
  address: localhost:5443
  # `listen`, `replicas`, `database` and `password_file` are as for the gateway. The database has the webhooks.
  # Behind a reverse proxy: the URL that shops use, and the networks whose X-Forwarded-For is believed.
  # public_url: https://api.pay.example.org
  # trusted_proxies: [127.0.0.1/32]
  # Webhooks reach only public addresses over HTTPS, except in these networks. By default, there is no exception.
  webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console; see docs/how-to/console.md. It serves plain HTTP on loopback, and HTTPS on any other address.
console:
  address: localhost:5080
  # Behind a reverse proxy: the URL that browsers use, and the networks whose X-Forwarded-For is believed.
  # public_url: https://pay.example.org
  # trusted_proxies: [127.0.0.1/32]
  # Payment links begin with public_url, or else with the address. On the internet, serve only `customers`.
  # audience: everyone
  # A user who does not click, type or scroll for this long is logged out. A session lasts an hour at most.
  # idle_timeout: 15m

# Programs that pay, such as [till, webshop]. `up` or `cluster certs renew` issues a certificate for each: copy
# certs/client/till.crt and till.key to where the program runs. To lock one out, run `cluster certs revoke till`;
# removing it here is not enough.
# clients: []

# When settlement windows close by themselves, in `time_zone`. By default, only `cluster settlement close` closes one.
# For example, {close_at: "17:00"}, {close_at: ["09:00", "17:00"]} or {close_every: 1h}.
# settlement: {}

# The proxy that `cluster export envoy` configures. `address` (default: port 50443 of localhost), `listen` and
# `monitoring` are as for a node. Each client may make this many calls per second; a stream counts as one call.
# envoy: {rate_limit: 200}

# The file that declares users, with their accounts, opening balances and limits.
# users: users.json

# Operators and auditors can log in at an OpenID provider too, under `staff_oidc`. See docs/how-to/bank-customers.md.

# Webhooks and the calls to login providers can use an HTTP proxy, under `outgoing_proxy`. See docs/how-to/configuration.md.

# Whether operators and auditors who have a password must add a passkey before they can do anything else. See
# docs/how-to/passkeys.md.
# require_staff_passkeys: false

# With `second_approver: true`, an operator's change at the console waits until another operator accepts it.
# See docs/how-to/second-approver.md.

# Whether the cluster may be exported, or accept logins from other hosts, while that file has demo passwords.
# allow_demo_passwords: false

# How long the compressed archives of transactions.json and the audit logs are kept, such as 400d. Databases keep
# every payment whatever this says.
# retention: forever

# How the supervisor restarts nodes that have exited.
# restart:
#   backoff: 100ms                 # before the first restart; doubles each time, with jitter
#   max_backoff: 5s
#   give_up_after: 5 starts in 10s # then the node is FATAL until the next `cluster up`

# How the supervisor detects hung nodes.
# liveness:
#   interval: 500ms                # how often each node's health is checked
#   hung_after: 5s                 # an idle node that is unresponsive for this long is killed and restarted
