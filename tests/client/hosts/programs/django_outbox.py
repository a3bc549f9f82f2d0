"""An app whose import leaves a job in Django's stored outbox, without a relay. Prints the ID of that job."""

import os

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.tasks import task_backends

import corgi

OPTIONS = {"STORED_OUTBOX": True, "RELAY": False, "PREFIX": os.environ["APP"]}
settings.configure(
    INSTALLED_APPS=["corgi.contrib.django.stored_outbox"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}},
    TASKS={"default": {"BACKEND": "corgi.contrib.django.CorgiBackend", "OPTIONS": OPTIONS}},
)
django.setup()
app = corgi.App(os.environ["APP"], outbox=task_backends["default"].stored_outbox)


@app.job()
def mail() -> None: ...


call_command("migrate", verbosity=0)
print(mail.sync.submit_in(connection), flush=True)
