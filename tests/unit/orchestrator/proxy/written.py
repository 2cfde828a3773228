"""Faults written as text."""

from orchestrator.proxy.faults import Fault, Kind


def fault(text: str, ends_at_s: float = 10.0, **amounts: float) -> Fault:
    """Return the fault of a text such as ``cut HDFC->gateway``."""
    kind, direction = text.split()
    return Fault("f1", Kind(kind), *direction.split("->"), ends_at_s, **amounts)
