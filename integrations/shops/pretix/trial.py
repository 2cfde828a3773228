"""Runs a trial installation of pretix with one event on the local machine. See docs/how-to/pretix.md.

Usage::

    python trial.py DIRECTORY [PORT]

The script replaces the web server, the cron job and the mail server that a real installation needs. It stores its
data in a SQLite database in DIRECTORY. It listens only on localhost, and is not meant for real sales.
"""

import os
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import django
from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management import call_command
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.utils.timezone import now
from django.views.static import serve

PERIODIC_TASKS = "pretix_interbank.signals.reconcile_events,pretix.base.services.orders.expire_orders"
PERIOD_S = 10


class CompiledStaticFiles(StaticFilesHandler):
    """Serves the style sheets and scripts that come compiled with pretix's package."""

    def serve(self, request: HttpRequest) -> HttpResponse:
        """Return one file."""
        return serve(request, self.file_path(request.path), settings.STATIC_ROOT)


def configure(folder: Path, url: str) -> None:
    """Load pretix with the trial's settings."""
    folder.mkdir(parents=True, exist_ok=True)
    os.environ.update(
        DJANGO_SETTINGS_MODULE="pretix.settings",
        PRETIX_CONFIG_FILE=os.devnull,  # A real installation on this machine must stay untouched.
        PRETIX_PRETIX_DATADIR=str(folder.resolve()),
        PRETIX_PRETIX_URL=url,
        PRETIX_PRETIX_CURRENCY="INR",
        PRETIX_PRETIX_ALLOW_HTTP_TO_PRIVATE_NETWORKS="on",
    )
    settings.EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
    settings.EMAIL_FILE_PATH = folder / "mail"
    settings.LOGGING["handlers"]["console"]["level"] = "WARNING"
    for name in ("django.server", "pretix.control.views.auth"):  # The latter warns of any URL that has a port.
        settings.LOGGING["loggers"][name] = {"level": "ERROR"}
    # A webhook often arrives during another request. SQLite must then wait for its lock instead of failing.
    settings.DATABASES["default"]["OPTIONS"].update(transaction_mode="IMMEDIATE", timeout=60)
    django.setup()


def create_tables() -> None:
    """Create the missing tables from pretix's models, as its own tests do. Its migrations would take minutes."""
    settings.MIGRATION_MODULES = {app.label: None for app in apps.get_app_configs()}
    call_command("migrate", run_syncdb=True, verbosity=0)


def create_event() -> None:
    """Create an administrator and an event with one ticket, unless they exist. The plugin is not connected."""
    from django_scopes import scopes_disabled
    from pretix.base.models import Organizer, User

    with scopes_disabled(), transaction.atomic():
        organizer, is_new = Organizer.objects.get_or_create(slug="club", defaults={"name": "Tea Club"})
        if not is_new:
            return
        team = organizer.teams.create(
            name="Staff", all_events=True, all_event_permissions=True, all_organizer_permissions=True
        )
        team.members.add(User.objects.create_user("admin@localhost", "admin"))
        event = organizer.events.create(
            slug="festival",
            name="Tea Festival",
            currency="INR",
            date_from=now() + timedelta(days=90),
            live=True,
            plugins="pretix_interbank,pretix.plugins.ticketoutputpdf",
        )
        event.set_defaults()
        event.settings.invoice_address_asked = False
        event.settings.ticket_download = True
        ticket = event.items.create(name="Ticket", default_price=250, admission=True)
        event.quotas.create(name="Tickets", size=100).items.add(ticket)


def run_periodic_tasks() -> None:
    """Do what pretix's cron job does for payments, but often enough to watch."""
    while True:
        call_command("runperiodic", tasks=PERIODIC_TASKS)
        time.sleep(PERIOD_S)


def main(folder: str, port: str = "8000") -> None:
    """Set pretix up in ``folder``, and serve it until Ctrl-C."""
    url = f"http://localhost:{port}"
    configure(Path(folder), url)
    create_tables()
    create_event()
    threading.Thread(target=run_periodic_tasks, daemon=True).start()

    def announce(_: int) -> None:
        print(f"Settings: {url}/control/event/club/festival/settings/payment/interbank")
        print("          Log in as admin@localhost, with the password admin.")
        print(f"Shop:     {url}/club/festival/", flush=True)

    run("127.0.0.1", int(port), CompiledStaticFiles(get_wsgi_application()), threading=True, on_bind=announce)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit("usage: python trial.py DIRECTORY [PORT]")
    try:
        main(*sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(0)
