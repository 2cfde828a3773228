"""The pages for payers and customers, which usually face the internet. `app` assembles them.

Each package contains the screens of one kind of user, with their ``templates`` and ``static`` files.

No module here may import the staff's pages or the client of the supervisor, even indirectly. An import contract in
pyproject.toml enforces this.
"""
