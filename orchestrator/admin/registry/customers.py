"""The client with which a bank manages its customers. It needs only the bank's certificate and the gateway."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import batched

from interbank.v1 import customer_pb2 as pb
from nodes.core.users.enrolment import BATCH_MAX
from orchestrator.admin.bank.client import BankClient


class CustomerClient(BankClient):
    """A bank's connection to the gateway, with the calls that concern its customers."""

    def enrol(self, customers: Sequence[Mapping[str, str]], reason: str) -> Iterator[pb.Customer]:
        """Enrol customers in batches of 100, and yield them. Each mapping contains ``name`` and ``subject``."""
        for batch in batched(customers, BATCH_MAX):
            request = pb.EnrolCustomersRequest(reason=reason)
            for fields in batch:
                request.customers.add(**fields)
            yield from self.call(request).customers

    def relink(self, customers: Sequence[Mapping[str, str]], reason: str) -> Iterator[pb.Customer]:
        """Link existing customers to new OIDC subjects in batches of 100, and yield the customers.

        Each mapping contains ``name``, ``old_subject`` and the new ``subject``.
        """
        for batch in batched(customers, BATCH_MAX):
            request = pb.RelinkCustomersRequest(reason=reason)
            for fields in batch:
                request.customers.add(**fields)
            yield from self.call(request).customers

    def remove(self, name: str, reason: str) -> pb.Customer:
        """Remove a customer."""
        request = pb.RemoveCustomerRequest(name=name, reason=reason)
        return self.call(request).customer

    def customers(self) -> Iterator[pb.Customer]:
        """Yield all customers, ordered by name."""
        for page in self.pages(pb.ListCustomersRequest()):
            yield from page.customers
