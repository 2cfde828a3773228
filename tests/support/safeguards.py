"""Makes the explicit choices that a cluster needs before it can be exported or exposed."""

import re
from pathlib import Path

import yaml


def decline_safeguards(config: Path) -> None:
    """Turn off each safeguard that a cluster.yaml in block style does not mention, and keep the other lines."""
    text = config.read_text()
    settings = yaml.safe_load(text)
    for name, bank in settings["banks"].items():
        for key in ("net_debit_cap", "ceiling"):
            if key not in bank:
                text = re.sub(rf"(?m)^  {name}:\n", rf"\g<0>    {key}: none\n", text)
    missing = [key for key in ("second_approver", "require_staff_passkeys") if key not in settings]
    config.write_text("".join(f"{key}: false\n" for key in missing) + text)
