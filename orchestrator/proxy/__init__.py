"""The fault proxy, which carries the network links of a test cluster: their addresses, faults and relay."""
