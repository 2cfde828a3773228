# This file defines a cluster, which consists of a gateway and the banks that it coordinates. The gateway and the
# banks are called nodes. `cluster up` reads this file, and starts each node with the matching command-line options.
#
# A setting that is commented out shows its default value, unless it is described as an example.
# docs/reference/cluster-yaml.md describes every key.

# The name of the cluster. It is part of every certificate and token.
name: payments.local

# The currency of all accounts, as an ISO 4217 code. The amounts in this file and in users.json use it too.
# currency: INR

# The time zone in which a calendar day begins and ends, for example for daily limits. Write an IANA name, such as
# Asia/Kolkata.
# time_zone: UTC

# The maximum difference between the clocks of two nodes. A node whose clock is wrong by more than this takes no
# part in payments until the clock is corrected. See docs/how-to/clocks.md.
# max_clock_offset: 30s

# The profile is either `standard` or `test`. Only a test cluster lets you inject network faults between its nodes,
# and use failpoints, which crash a node at a chosen place in its code.
# profile: standard

# Whether operators can use the web console to kill nodes and to generate a load of payments. The default is false.
# Never enable this setting in a cluster that handles real money.
demo: true

gateway:
  # The host and port at which clients and banks reach the gateway. If this machine opens many outgoing
  # connections, use ports below 32768 for all nodes. The kernel assigns higher ports to outgoing connections, and
  # a node cannot listen on a port that is in use.
  address: localhost:50052
  # The local address on which the gateway listens. Set it if `address` does not belong to this machine, for
  # example behind NAT or in a container. Write 0.0.0.0, '[::]', or a host and port. Commands and banks on this
  # machine then connect to this address. Each bank accepts the same setting.
  # listen: localhost:50052
  # How long the gateway waits for the banks to vote on a payment before it declines the payment. Raise the timeout
  # if a bank is distant or slow. The deadlines of other calls between the nodes then grow in proportion. See
  # docs/reference/timeouts.md.
  # payment_timeout: 2s
  # The limits that apply to each client. The gateway rejects calls above a limit with RESOURCE_EXHAUSTED and a
  # retry delay, and `cluster status` counts the rejections. The rate limit is in requests per second, and each
  # payment in a batch counts as one request.
  # limits: {max_concurrent_calls: 256, rate_limit: off}
  # The directory for the commit log, from which `cluster recover` can rebuild a lost database. Put
  # it on a different disk from the database, and protect it like a backup. See docs/how-to/backup.md.
  # commit_log: commit-log
  # By default, the gateway and each bank store their data in SQLite files in state/. Any of them can use
  # PostgreSQL instead, as in the following example. See docs/how-to/postgresql.md.
  #   database: postgresql://gateway@db.example.org/gateway
  #   password_file: gateway.password
  # With PostgreSQL, a node can run as several replicas, one of which is the leader. Replace `address` with a list,
  # as in the following example. `cluster init --replicated` writes a complete configuration with replicas.
  #   replicas: [localhost:50052, localhost:50053]
  # To serve metrics and health checks over HTTP, set an address as in this example. They are off by default.
  #   monitoring: localhost:9464

# The banks of the cluster. You can list any number of banks, and each has its own database in state/. A bank's
# name consists of up to 32 letters and digits, with single hyphens between them.
banks:
  HDFC:
    address: localhost:60051
    # You can cap the net amount that this bank may owe the other banks before it settles, as in the following
    # example. By default, there is no cap. `cluster up` applies a new cap without restarting the cluster. Limits
    # for individual users are set in users.json. See docs/how-to/limits.md.
    #   net_debit_cap: 50,000.00
    # A cluster that is exported or reachable from other hosts must give every bank a cap, or the value `none`.
    # To identify the bank in payment files and statements, give it a BIC, such as `bic: HDFCINBB`.
    # To keep the bank's money in the institution's own ledger, add the key `ledger`. See
    # docs/how-to/own-ledger-operations.md.
    # A bank can enrol its own customers, who then log in at the bank's OpenID Connect provider. The following
    # example configures such a provider. See docs/how-to/bank-customers.md.
    #   oidc: {issuer: "https://id.hdfc.example", client_id: payments, client_secret_file: certs/HDFC-oidc.secret}
  ICICI:
    address: localhost:60052
  SBI:
    address: localhost:60053
  # The following example is a bank on another host. `cluster up` does not start it. Instead, `cluster export AXIS`
  # writes the files that you copy to its host. That host must be able to reach gateway.address.
  # AXIS:
  #   address: axis.example.org:60053
  #   runs: elsewhere

# `cluster export` writes firewall rules that allow only the gateway, the console and a bank's own replicas to
# connect to that bank. Under `allow`, list any other networks from which operators run commands, such as
# [10.1.0.6/32]. See docs/how-to/multiple-hosts.md.
# bank_firewall: {enabled: true, allow: []}

# The HTTP API, which also sends the webhooks. Remove this section to switch the API off. See docs/how-to/http.md.
api:
  address: localhost:5443
  # Like the gateway, the API accepts the keys `listen`, `replicas`, `database` and `password_file`. Its database
  # stores the pending webhooks.
  # If the API is behind a reverse proxy, set the URL that shops use, and the networks of the proxies whose
  # X-Forwarded-For header the API should trust, as in this example.
  # public_url: https://api.pay.example.org
  # trusted_proxies: [127.0.0.1/32]
  # By default, webhooks are sent only to public addresses, and only over HTTPS. This example also allows the
  # loopback networks, so that you can receive webhooks on this machine.
  webhooks: {allow: [127.0.0.0/8, "::1/128"]}

# The web console. It serves plain HTTP on a loopback address, and HTTPS on any other address. Remove this section
# to switch the console off. See docs/how-to/console.md.
console:
  address: localhost:5080
  # If the console is behind a reverse proxy, set the URL that browsers use, and the networks of the proxies whose
  # X-Forwarded-For header the console should trust, as in this example. Payment links begin with `public_url` if
  # it is set, and otherwise with the console's address.
  # public_url: https://pay.example.org
  # trusted_proxies: [127.0.0.1/32]
  # The audience is either `everyone` or `customers`. Use `customers` if the console is reachable from the
  # internet, so that operators and auditors cannot log in there.
  # audience: everyone
  # A user who does not click, type or scroll for this long is logged out. Even an active session ends after an
  # hour.
  # idle_timeout: 15m

# To show your name, and links to help, an imprint and a privacy notice, on every page of the console, add an
# `operator` section. See docs/how-to/languages.md.

# The names of the programs that connect to the gateway with their own certificate, such as [till, webshop].
# `cluster up` or `cluster certs renew` issues a certificate for each name. Copy the certificate and its key, such as
# certs/client/till.crt and till.key, to the host of the program. Removing a name from this list does not lock the
# program out. To do that, run `cluster certs revoke till`.
# clients: []

# The schedule on which settlement windows close, in the cluster's time zone. By default, there is no schedule, and
# you close a window with `cluster settlement close`. See docs/how-to/settlement.md.
# For example, write {close_at: "17:00"}, {close_at: ["09:00", "17:00"]} or {close_every: 1h}.
# settlement: {}

# The settings from which `cluster export envoy` configures an Envoy proxy in front of the gateway. `rate_limit` is
# the number of calls per second that each client may make, where a stream counts as one call. Like a node, Envoy
# accepts the keys `address`, `listen` and `monitoring`. By default, it uses port 50443 of localhost.
# envoy: {rate_limit: 200}

# The file that declares users, with their accounts, opening balances and limits.
# users: users.json

# To let operators and auditors log in at an OpenID Connect provider, add a `staff_oidc` section. See
# docs/how-to/bank-customers.md.

# To send webhooks and the calls to OpenID Connect providers through an HTTP proxy, add an `outgoing_proxy` section.
# See docs/how-to/configuration.md.

# Whether operators and auditors must add a passkey before they can do anything else.
# See docs/how-to/passkeys.md.
# require_staff_passkeys: false

# If you add `second_approver: true`, a change that an operator makes in the console takes effect only after a
# second operator accepts it. See docs/how-to/second-approver.md.

# A cluster that is exported or reachable from other hosts must set both of the previous settings, to true or
# false. See docs/how-to/configuration.md.

# Whether the cluster may be exported, or accept logins from other hosts, while users.json still contains the
# publicly known demo passwords. Never enable this setting in a cluster that handles real money.
# allow_demo_passwords: false

# How long the nodes keep the compressed archives of logs/transactions.json and of the audit logs. Write a number of
# days, such as 400d. The databases keep every payment regardless of this setting.
# retention: forever

# `cluster up` starts a background process, the supervisor, which restarts any node that exits. The supervisor first
# waits for `backoff`, with some random jitter, and doubles the delay after each failure, up to `max_backoff`.
# restart:
#   backoff: 100ms                 # the delay before the first restart
#   max_backoff: 5s
#   give_up_after: 5 starts in 10s # after this, the node stays FATAL until the next `cluster up`

# The supervisor also checks the health of each node, in order to detect a node that hangs.
# liveness:
#   interval: 500ms                # the time between two health checks of a node
#   hung_after: 5s                 # an idle node that is unresponsive for this long is killed and restarted
