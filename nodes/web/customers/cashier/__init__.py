"""The cash `desk`."""
