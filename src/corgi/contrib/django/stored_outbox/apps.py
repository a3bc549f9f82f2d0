"""The configuration of the stored outbox's Django application."""

from django.apps import AppConfig


class StoredOutboxConfig(AppConfig):  # type: ignore[misc]
    name = "corgi.contrib.django.stored_outbox"
    label = "corgi_stored_outbox"
