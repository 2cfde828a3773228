"""The `definitions` of the supervisor's jobs, their `schedule`, and the records of their results."""
