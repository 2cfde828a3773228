"""A short notation for the faults of the proxy."""

from nodes.control.faults import FaultKind, NetworkFault


def fault(text, **amounts):
    """Return the fault of a text such as ``cut HDFC->gateway``."""
    kind, direction = text.split()
    return NetworkFault("f1", FaultKind(kind), *direction.split("->"), **amounts)
