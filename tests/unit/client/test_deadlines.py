"""Deadlines follow the payment timeout."""

import math
from dataclasses import astuple

import pytest

from interbank.deadlines import Deadlines, deadlines, scale_deadlines


@pytest.mark.parametrize(("payment_timeout_s", "factor"), [(0.3, 1), (2, 1), (3, 1.5), (20, 10)])
def test_every_deadline_grows_with_the_payment_timeout_and_none_shrinks(payment_timeout_s, factor):
    scale_deadlines(60)  # An earlier setting leaves no trace.
    scale_deadlines(payment_timeout_s)
    assert astuple(deadlines) == tuple(default_s * factor for default_s in astuple(Deadlines()))


@pytest.mark.parametrize("payment_timeout_s", [0, -1, math.inf, math.nan])
def test_a_timeout_that_is_not_a_positive_number_is_refused(payment_timeout_s):
    with pytest.raises(ValueError, match="positive number of seconds"):
        scale_deadlines(payment_timeout_s)
