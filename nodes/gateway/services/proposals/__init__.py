"""Proposals, which are operators' calls that wait for a second approver."""
