"""The configuration of the stored outbox's Django application."""

from django.apps import AppConfig
from django.db import connections

from corgi._internal import DATABASE_PROVIDERS
from corgi.contrib.django.stored_outbox.step_databases import DjangoDatabase


class StoredOutboxConfig(AppConfig):  # type: ignore[misc]
    name = "corgi.contrib.django.stored_outbox"
    label = "corgi_stored_outbox"

    def ready(self) -> None:
        DATABASE_PROVIDERS.add(self)

    def step_database(self, source: object) -> DjangoDatabase | None:
        """Return the database of an alias or a connection, for ``job.transaction``."""
        alias = getattr(source, "alias", source)
        return DjangoDatabase(alias) if isinstance(alias, str) and alias in connections else None
