"""What a step back in time does, as the operator is told before confirming it."""

from msgspec import Struct

from nodes.core.history.step_back import Repair
from nodes.core.settlement import Debt
from nodes.recovery.payouts import Doubt


class StepBack(Struct, kw_only=True):
    """What a step back in time does, apart from dropping postings."""

    ends_at_us: int
    """The Unix time of the last record that is kept."""
    payments: int = 0
    """The number of discarded payments, captures, charges and refunds."""
    endings: int = 0
    """The number of later revocations, cancellations, voids and freezes that are recorded again."""
    unsettled_windows: list[int] = []
    """The numbers of the settlement windows that stay closed, but lose a later settlement."""
    unsettled_debts: list[Debt] = []
    """The debts of the windows that stay closed, which were settled later and are open again."""
    reopened_debts: list[Debt] = []
    """The debts of the settlement windows that were closed later, which the banks may already have paid."""
    removed: list[str] = []
    """The users who were added later. Those in ``reserved`` remain without access, and the others are gone."""
    reserved: list[str] = []
    locked: dict[str, str] = {}
    """Maps each user who was enabled at one of the two times, and is now disabled or locked, to the cause."""
    repairs: dict[Repair, list[str]] = {}
    """The sorted users, accounts (``user@BANK``) or mandates (``payer to payee``) that need each repair."""
    reopened: dict[str, int] = {}
    """The opening balance, in minor units, of each account that the next start will ask a bank to open again."""
    currency: str = ""
    unretired: list[str] = []
    """The banks that were retired later, and that return because cluster.yaml lists them as members."""
    known_until_us: int | None = None
    """The Unix time at which the discarded history ends, if it may have lost later withdrawals."""
    has_other_settings: bool = False
    """Whether the settings from cluster.yaml differed between the two times."""
    transfers_known_until_us: int | None = None
    """The Unix time after which recorded bank transfers may be forgotten, or 0 if all of them may be."""
    first_forgotten_date: str = ""
    """The earliest booking date of those transfers, which is usually days before they were recorded."""
    undismissed: list[str] = []
    """The amount and the booking date of each bank transfer whose dismissal is undone."""
    lost_signatures: list[str] = []
    """The window, the bank and the signer of each reconciliation that was signed later."""
    unsigned: list[str] = []
    """With ``known_until_us``, the periods whose signatures may have been in the lost part of that history."""
    payouts_in_doubt: list[Doubt] = []
    undone_cash_marks: int = 0
    """The number of rescued transactions whose mark as cash was set or removed later."""
    undone_recalls: int = 0
    """The number of payment recalls that were requested, accepted or confirmed later."""
    dropped_payout_runs: list[str] = []
    """The runs that were started later, and that nobody has downloaded."""
    unfinished_payout_runs: list[str] = []

    def note(self, repair: Repair, name: str) -> None:
        """Add a user or an account to ``repairs``."""
        self.repairs.setdefault(repair, []).append(name)
