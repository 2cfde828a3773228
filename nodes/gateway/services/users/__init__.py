"""Adding and changing users: one at a time, from the `users_file`, by a bank's `enrolment`, or as `tasks`."""
