"""The commands that change users and banks: `apply`, `users`, `user_import` and a bank's `customers`."""
