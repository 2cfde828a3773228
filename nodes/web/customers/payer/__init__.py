"""The `approval` page, on which a payer confirms a payment, and the ways to it (`send`)."""
