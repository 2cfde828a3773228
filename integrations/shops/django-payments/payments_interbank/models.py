"""The provider's only table."""

from django.db import models


class KeySequence(models.Model):
    """Generates the idempotency keys for one operation on one payment, such as a refund of 100.00.

    django-payments does not assign an ID to a refund. Storing a random key before the call would not work either,
    because the key would be lost if the caller's database transaction were rolled back. The key is therefore
    derived from ``prefix`` and ``number``. The number advances only in the database transaction that reports a
    final outcome to the caller. After a lost response, a crash or a rollback, the next attempt uses the same key.

    The numbers are not stored in the payment's ``extra_data``, because saving an outdated instance of the payment
    would reset them.
    """

    prefix = models.CharField(max_length=100, unique=True)
    """The payment's token, the operation, and the amount in minor units or ``all``."""
    number = models.PositiveIntegerField(default=1)

    def __str__(self):
        return self.key

    @property
    def key(self) -> str:
        """The idempotency key for the next attempt."""
        return f"{self.prefix}/{self.number}"

    def advance(self) -> None:
        """Switch to the next key, after the current key has received a final outcome."""
        self.number += 1
        self.save(update_fields=["number"])
