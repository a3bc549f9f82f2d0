"""``manage.py corgi_outbox``: the status of a stored outbox, a relay, or an operator's confirmation."""

from argparse import ArgumentParser
from contextlib import closing
from typing import Any

import msgspec
from django.core.management.base import BaseCommand, CommandError

from corgi.contrib.django.framework import tasks
from corgi.contrib.stored_outbox.threaded import wait_for_signal


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "Print the backlog of the stored outbox as JSON, or relay its tasks until SIGTERM or Ctrl-C. "
        "With confirm, relays send the rows about which the journal no longer knows."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("action", choices=("status", "relay", "confirm"))
        parser.add_argument("--backend", default="default", help="the alias in TASKS (default: %(default)s)")

    def handle(self, *_: object, **options: Any) -> None:
        alias = options["backend"]
        backend = tasks.task_backends[alias] if alias in list(tasks.task_backends) else None
        outbox = getattr(backend, "stored_outbox", None)
        if outbox is None:
            raise CommandError(f"TASKS[{alias!r}] must be a Corgi backend with the option STORED_OUTBOX")
        status = outbox.status()  # also reports a missing table
        if options["action"] == "relay":
            with closing(outbox.relay()):
                wait_for_signal()
            return
        if options["action"] == "confirm":
            outbox.confirm()
            return
        self.stdout.write(msgspec.json.encode(status).decode())
        if status.refused:
            raise CommandError(f"the cluster has refused {status.refused} of the rows")
