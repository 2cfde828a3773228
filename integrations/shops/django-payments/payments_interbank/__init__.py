"""A django-payments provider that accepts payments through the gateway's HTTP API.

To use it, add ``payments_interbank`` to ``INSTALLED_APPS``, and add a variant with the provider
``payments_interbank.provider.InterbankProvider`` to ``PAYMENT_VARIANTS``. The module ``payments_interbank.state``
contains the rules that derive a payment's status from the gateway's payment request.
"""
