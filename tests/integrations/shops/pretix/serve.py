"""Serves an unmodified pretix for the tests. It runs in .venv-pretix, and is configured by its environment.

`POST /_periodic` does what pretix's cron job does, and saves the five seconds that a new process would take.
"""

import runpy
import sys
from pathlib import Path

from django.conf import settings
from django.core.management import call_command
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application
from django.db import connections

trial = runpy.run_path(str(Path(__file__).parents[4] / "integrations/shops/pretix/trial.py"))
settings.EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
settings.DATABASES["default"]["CONN_MAX_AGE"] = 0  # Otherwise each request's thread keeps a connection open.
pretix = trial["CompiledStaticFiles"](get_wsgi_application())


def application(environ, start_response):
    if environ["PATH_INFO"] != "/_periodic":
        return pretix(environ, start_response)
    call_command("runperiodic", tasks=trial["PERIODIC_TASKS"])
    connections.close_all()
    start_response("204 No Content", [])
    return []


if __name__ == "__main__":
    from pretix.base.models import Team

    trial["create_tables"]()
    trial["create_event"]()
    Team.objects.get().tokens.get_or_create(name="tests", token="tests")
    run("127.0.0.1", int(sys.argv[1]), application, threading=True)
