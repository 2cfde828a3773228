"""Why a command failed or a payment is waiting, and whether the cause is an outage of the gateway."""

from dataclasses import dataclass

from interbank import ClientError, NotStarted


@dataclass(frozen=True)
class Problem:
    """A message, with the error behind it if there is one. It is false if the message is empty."""

    message: str
    cause: BaseException | None = None

    def __bool__(self) -> bool:
        return bool(self.message)

    @property
    def brief(self) -> Problem:
        """The problem without the gateway's advice to retry."""
        return Problem(self.cause.brief_message, self.cause) if isinstance(self.cause, NotStarted) else self

    @property
    def outage(self) -> str | None:
        """The `ClientError.connection_failure` that led to the problem, or None if it is not an outage."""
        error = self.cause
        while error is not None:
            if isinstance(error, ClientError) and error.connection_failure:
                return error.connection_failure
            error = error.__cause__
        return None


NO_PROBLEM = Problem("")
