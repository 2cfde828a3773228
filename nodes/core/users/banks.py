"""The registry's record of an admitted bank, and the description of a change to the banks."""

from collections.abc import Mapping

from nodes.core.models import Record
from nodes.core.users.providers import Provider


class Bank(Record, frozen=True):
    """A bank that the gateway admits to the cluster.

    ``addresses`` is a comma-separated list of the addresses at which the gateway may connect to the bank, as
    defined in admin.proto.
    """

    name: str
    addresses: str = ""
    net_debit_cap_minor: int | None = None
    bic: str = ""
    iban: str = ""
    """The IBAN of the real account that holds the money of this bank's customers, and receives their top-ups."""
    account_holder: str = ""
    """The name in which the real account is held."""
    top_up_text: str = ""
    """The operator's own explanation of how to top up."""
    pain_version: str = "09"
    """The version of pain.001 in which the real bank accepts payout files."""
    payouts_per_run: int = 1000
    """The most transfers that the real bank accepts in one payout file."""
    reads_memos: bool = False
    """Whether the bank may read the memos of its own transactions."""


def describe_banks(old: Mapping[str, Bank], new: Mapping[str, Bank]) -> dict[str, str]:
    """Return a human-readable description of the change to each bank that was admitted, removed or modified."""
    labels = {"addresses": "address", "net_debit_cap_minor": "net debit cap", "bic": "BIC", "iban": "IBAN"}
    labels |= {"top_up_text": "top-up text", "pain_version": "version of pain.001"}
    labels |= {"reads_memos": "access to memos"}
    descriptions = dict.fromkeys(old.keys() - new.keys(), "removed") | dict.fromkeys(
        new.keys() - old.keys(), "admitted"
    )
    for name in old.keys() & new.keys():
        if changed := [
            labels.get(attribute, attribute.replace("_", " "))
            for attribute in Bank.__struct_fields__
            if getattr(old[name], attribute) != getattr(new[name], attribute)
        ]:
            descriptions[name] = ", ".join(f"{text} changed" for text in changed)
    return dict(sorted(descriptions.items()))


def describe_providers(old: Mapping[str, Provider], new: Mapping[str, Provider]) -> dict[str, str]:
    """Return a human-readable description of the change to each provider that was added, removed or modified."""
    return {
        name: f"login provider {'removed' if name not in new else 'changed' if name in old else 'added'}"
        for name in sorted(old.keys() | new.keys())
        if old.get(name) != new.get(name)
    }
