"""The cashiers' `floats`, `drawers` and `hand_ins`, and the `service` with which the office records cash."""
