"""The cashiers' `floats`, `drawers` and `hand_ins`, the `rescued` cash, and the office's `service`."""
