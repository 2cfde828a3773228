"""The names of the periods of mandates."""

from interbank.v1 import checkout_pb2

PERIODS = tuple(name.removeprefix("PERIOD_").lower() for name, number in checkout_pb2.Period.items() if number)
"""The names of all periods, such as ``month`` and ``anchored_month``."""


def describe_period(period: str) -> str:
    """Return one of `PERIODS` as the words that follow "each" or "per"."""
    unit = period.removeprefix("anchored_")
    return f"calendar {unit}" if unit == period else f"{unit} from approval"
