"""The fault proxy, which forwards the connections of a test cluster and injects network faults into them."""
