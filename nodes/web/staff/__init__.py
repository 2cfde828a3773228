"""The screens for operators and auditors."""
