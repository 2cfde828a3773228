"""Renews and revokes certificates over the network. `orchestrator.pki` manages their files."""
