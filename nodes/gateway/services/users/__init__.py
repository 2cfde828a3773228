"""Adding and changing users.

`service` implements admin.proto with these modules:

- One user at a time: `editing`, with `new_accounts` and `openings`, and the `tasks` that take several steps.
- Many users: the `users_file`, `importing` from a list, and a bank's `enrolment`.
- Users who leave: `offboarding`, lists of `leavers`, and the `claims` that remain.
- Reading: `listing`.
"""
