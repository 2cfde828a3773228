"""The SQL that creates the nodes' roles and databases on a PostgreSQL server that the supervisor runs."""

from collections.abc import Mapping


def provisioning_script(passwords: Mapping[str, str]) -> str:
    """Return a script for ``postgres --single`` that creates each role, and a database with the same name.

    ``passwords`` maps each role to its password. Neither may contain characters that need quoting. If a role
    already exists, only its password is changed.
    """
    lines = [f"CREATE {kind} {name}" for name in passwords for kind in ("ROLE", "DATABASE")]
    lines.append("SET exit_on_error = on")  # only now, because they may exist
    for name, password in passwords.items():
        lines += [f"ALTER ROLE {name} LOGIN PASSWORD '{password}'", f"ALTER DATABASE {name} OWNER TO {name}"]
    return "\n".join(lines) + "\n"
