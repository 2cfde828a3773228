"""The cluster's banks and their addresses, from a JSON file that is reloaded when it changes.

A bank's certificate may stay valid for a year after the bank has left the cluster, so only listed banks may
register. If the gateway remembers a bank at another address, that one belongs to another cluster, from
which this one was copied. For a bank listed without an address nobody can tell, so it must register after
each start of the gateway.
"""

import json
from pathlib import Path

from interbank.names import is_address, is_bank_name
from nodes.common.errors import ConfigError


def load_bank_list(path: Path) -> dict[str, str | None]:
    """Read the addresses by bank name; raises `ConfigError`."""
    try:
        banks = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"cannot read the list of banks {path}: {error}; `cluster up` writes it again"
        ) from error
    if not isinstance(banks, dict) or not all(
        is_bank_name(name) and (address is None or (isinstance(address, str) and is_address(address)))
        for name, address in banks.items()
    ):
        raise ConfigError(f'{path} must say where each bank is, such as {{"HDFC": "localhost:60051"}}')
    return banks
