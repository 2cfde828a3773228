"""The gateway's connections to the banks."""
