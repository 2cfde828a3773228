"""The settings of the example shop."""

import os
from pathlib import Path

DEBUG = True
SECRET_KEY = "for a trial only"  # noqa: S105
ROOT_URLCONF = "shop.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "payments",
    "payments_interbank",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path(__file__).parents[1] / "shop.sqlite",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
    }
}

PAYMENT_MODEL = "shop.Payment"
PAYMENT_HOST = os.environ.get("SHOP_HOST", "127.0.0.1:8000")
PAYMENT_USES_SSL = not DEBUG
PAYMENT_VARIANTS = {
    "interbank": (
        "payments_interbank.provider.InterbankProvider",
        {
            "url": os.environ.get("INTERBANK_URL"),
            "api_key": os.environ.get("INTERBANK_API_KEY"),
            "webhook_secret": os.environ.get("INTERBANK_WEBHOOK_SECRET"),
            "ca_file": os.environ.get("INTERBANK_CA_FILE"),
            "payee_account": os.environ.get("INTERBANK_ACCOUNT"),
            "currency": "INR",
            "capture": True,
        },
    ),
}
