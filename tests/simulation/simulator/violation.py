"""How a check reports a violation."""


class Violation(AssertionError):
    """An invariant does not hold."""


def demand(holds: object, claim: str, evidence: object) -> None:
    """Raise `Violation` unless ``holds`` is true."""
    if not holds:
        raise Violation(f"{claim}: {evidence}")
