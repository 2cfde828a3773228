"""Whether a cluster is healthy: what the `status` of all its processes means, and the `public_probe`."""
