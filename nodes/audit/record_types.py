"""Re-exports the record types that the audit reads.

`nodes.core` defines these types in the same modules as the rules that the audit checks, and the import contracts
allow none of the checks to import those modules. Read the fields of these records, but do not call the
methods that calculate amounts, such as ``Window.debts`` or ``Hold.held_minor``.
"""

from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, AccountStatus, Entry, Hold
from nodes.core.settlement import Window

__all__ = ["Account", "AccountStatus", "Entry", "Hold", "Resolution", "Window"]
