"""What a cluster consists of and where it is kept: cluster.yaml, folder, users, ports, and safe file writes."""
