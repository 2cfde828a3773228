"""Which sale is the last one of a till, and can therefore be undone."""

import pytest
from msgspec.structs import replace

from nodes.core.heuristic import as_inferred
from nodes.core.models import Transaction
from nodes.core.payment_requests import is_last_sale


def sale(number, till_id="lena", stall="cafe"):
    key = bytes([number]) * 16
    payment = Transaction(key, "anna", "UNI", stall, "UNI", 280, "EUR", "")
    return replace(payment, reference=(key, stall), till_id=till_id)


@pytest.mark.parametrize(
    ("payment", "later", "is_last"),
    [
        pytest.param(sale(1), [], True, id="nothing follows"),
        pytest.param(sale(1), [sale(2)], False, id="a sale of this till"),
        pytest.param(sale(1), [sale(2, "tom"), sale(3, "")], True, id="sales of another till and of the owner"),
        pytest.param(sale(1), [replace(sale(1), payer="ben")], True, id="a second approval of the same code"),
        pytest.param(sale(1), [as_inferred(sale(2))], False, id="a recovered sale of this stall"),
        pytest.param(sale(1), [as_inferred(sale(2, stall="bar"))], True, id="a recovered sale of another stall"),
        pytest.param(as_inferred(sale(1)), [], False, id="the sale itself is recovered"),
        pytest.param(sale(1, ""), [], False, id="release 3.0 made the sale"),
    ],
)
def test_a_sale_is_the_last_only_if_no_later_sale_can_be_of_the_same_till(payment, later, is_last):
    assert is_last_sale(payment, "lena", later) == is_last
