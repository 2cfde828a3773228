"""The checks that an exposed cluster has no test setting, and every safeguard that was not explicitly declined."""

from nodes.common.errors import CommandError
lazy from orchestrator.config.topology import ClusterConfig

SUGGESTED_CAP, SUGGESTED_CEILING = "50000", "250000"
_BANK_SUGGESTIONS = {
    "net_debit_cap": f"{SUGGESTED_CAP}  # the most that it may owe the others, or none",
    "ceiling": f"{SUGGESTED_CEILING}  # the most that it may owe its customers, or none",
}


def describe_exposure(config: ClusterConfig, *, is_export: bool = False) -> str:
    """Return why a cluster counts as exposed, as a clause for an error message, or "" if it is not exposed."""
    if config.exposures:
        return f"other hosts can log in ({config.exposures[0]})"
    return "it is exported" if is_export or config.is_exported else ""


def refuse_test_settings(config: ClusterConfig, *, is_export: bool = False) -> None:
    """Raise `CommandError` if an exposed cluster permits fault injection, unless it is declared to be a demo."""
    settings = {"`profile: test`": config.is_test, "`demo: true`": config.demo}
    found = " and ".join(setting for setting, is_set in settings.items() if is_set)
    if found and not config.allow_demo_passwords and (reason := describe_exposure(config, is_export=is_export)):
        raise CommandError(
            f"this cluster must not permit fault injection, because {reason}: remove {found} from"
            f" {config.folder.config}. If the cluster handles no real money, you can instead write"
            " `allow_demo_passwords: true` there"
        )


def require_choices(config: ClusterConfig, *, is_export: bool = False) -> None:
    """Raise `CommandError`, with the lines to add, if an exposed cluster leaves a safeguard off by omission.

    The first line of the message is complete by itself, because `status` and `doctor` show only that line.
    """
    if not (reason := describe_exposure(config, is_export=is_export)):
        return
    suggestions = {
        "second_approver": "true  # or false, which lets a single operator create money",
        "require_staff_passkeys": (
            "true  # or false, which lets staff work with only a password"
            if config.passkey_hosts
            else "false  # true needs a console with a host name"
        ),
    }
    missing = [key for key in suggestions if key not in config.model_fields_set]
    lines = [f"{key}: {suggestions[key]}" for key in missing]
    bank_lines = []
    # A single bank has no other bank to owe.
    bank_keys = [key for key in _BANK_SUGGESTIONS if key != "net_debit_cap" or len(config.banks) > 1]
    for name, bank in config.banks.items():
        if keys := [key for key in bank_keys if key not in bank.model_fields_set]:
            missing += [f"banks.{name}.{key}" for key in keys]
            bank_lines += [f"  {name}:", *(f"    {key}: {_BANK_SUGGESTIONS[key]}" for key in keys)]
    if bank_lines:
        lines += ["banks:  # add each line to the bank's existing entry", *bank_lines]
    if missing:
        raise CommandError(
            f"this cluster needs an explicit choice for {', '.join(missing)}, because {reason}\n"
            f"add these lines to {config.folder.config}, with the values that you choose:\n\n" + "\n".join(lines)
        )
