"""Turns cluster.yaml into the configuration of other programs: systemd, Compose, Kubernetes and Envoy."""
