"""The commands about money: `payments` and their `evidence`, `funding_file`, `settlement`, and the checks."""
