"""The gateway's status and traces, and its periodic checks of the banks' balances and clocks."""
