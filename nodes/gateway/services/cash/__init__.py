"""The cashiers' floats and drawers."""
