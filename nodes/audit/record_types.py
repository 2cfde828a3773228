"""The types of the records that the audit reads, which `nodes.core` defines in the same modules as its rules.

The import contracts allow only this module to import those modules. Read the fields of these records, and do not
call the methods that compute money, such as ``Window.debts`` or ``Hold.held_minor``.
"""

from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, AccountStatus, Entry, Hold
from nodes.core.settlement import Window

__all__ = ["Account", "AccountStatus", "Entry", "Hold", "Resolution", "Window"]
