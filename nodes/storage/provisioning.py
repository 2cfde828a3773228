"""The SQL that gives nodes their roles and databases on a PostgreSQL server that the supervisor runs."""

from collections.abc import Mapping


def provisioning_script(passwords: Mapping[str, str]) -> str:
    """Return input for ``postgres --single`` that creates each role, and a database with the same name.

    ``passwords`` is by role; neither may need quoting. For a role that exists, only the password changes.
    """
    lines = [f"CREATE {kind} {name}" for name in passwords for kind in ("ROLE", "DATABASE")]
    lines.append("SET exit_on_error = on")  # only now, because they may exist
    for name, password in passwords.items():
        lines += [f"ALTER ROLE {name} LOGIN PASSWORD '{password}'", f"ALTER DATABASE {name} OWNER TO {name}"]
    return "\n".join(lines) + "\n"
