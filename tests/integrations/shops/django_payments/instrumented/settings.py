"""The example's settings for a deployment. The variable OVERRIDES has Python code that changes them further."""

import json
import os

from shop.settings import *  # noqa: F403
from shop.settings import PAYMENT_VARIANTS

ROOT_URLCONF = "instrumented.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["DATABASE"])}}
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
PAYMENT_USES_SSL = True
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]

provider, options = PAYMENT_VARIANTS["interbank"]
PAYMENT_VARIANTS |= {
    "manual": (provider, options | {"capture": False}),
    "brief": (provider, options | {"expires_in": 1}),
    "misdirected": (provider, options | {"payee_account": "shop@NOWHERE"}),
    "dummy": ("payments.dummy.DummyProvider", {}),
}
exec(os.environ.get("OVERRIDES", ""))
