"""The cashiers' `floats` and `drawers`, and the `service` with which the office records their cash."""
