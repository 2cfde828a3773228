"""The help desk's screens: `users`, and `user_tasks` such as replacing a lost phone."""
