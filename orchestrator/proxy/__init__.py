"""The network links between nodes of a test cluster and the faults injected into them: rules, relay, proxy."""
