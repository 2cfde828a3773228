"""The former names of public classes, which keep working in every 1.x release."""

import warnings

_RENAMED = {"PaymentRequest": "PaymentOrder"}


def current_name(name: str) -> str:
    """Return the name to look up in a module's ``__getattr__``, and warn its caller if ``name`` is deprecated."""
    if name not in _RENAMED:
        return name
    message = f"interbank.{name} is deprecated: use interbank.{_RENAMED[name]}, which is the same class"
    warnings.warn(message, DeprecationWarning, stacklevel=3)
    return _RENAMED[name]
