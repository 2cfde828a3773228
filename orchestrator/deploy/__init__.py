"""Turns cluster.yaml into files that run the nodes without the supervisor, for `cluster export`.

`systemd`, `compose` and `kubernetes` export a whole cluster from the command lines and files in `processes`.
`remote_host` exports one bank or replica, `envoy` a proxy for the gateway, and `firewall` the rules for a bank's
port. `operator_files`, `first_start` and `pod_relay` let commands run inside a deployment, or reach into one.
`host` is the exception: it writes the systemd unit and the nginx site of a cluster that keeps its supervisor.
"""
