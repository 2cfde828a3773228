import pickle

import pytest

import interbank
from interbank import PaymentOrder, models


@pytest.mark.parametrize("module", [interbank, models])
def test_the_former_name_of_a_payment_order_is_the_same_class_and_warns_its_user(module):
    with pytest.warns(DeprecationWarning, match="use interbank.PaymentOrder") as warnings:
        assert module.PaymentRequest is PaymentOrder
    assert [warning.filename for warning in warnings] == [__file__]
    assert not hasattr(module, "PaymentOrders")


def test_an_order_that_was_pickled_under_its_former_name_can_be_loaded():
    order = PaymentOrder.create("alice@ICICI", "bob@HDFC", "1", "INR")
    pickled = pickle.dumps(order, protocol=0).replace(b"PaymentOrder", b"PaymentRequest")
    with pytest.deprecated_call():
        assert pickle.loads(pickled) == order
