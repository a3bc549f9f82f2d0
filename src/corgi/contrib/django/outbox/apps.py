"""The configuration of the outbox's Django application."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc]
    name = "corgi.contrib.django.outbox"
    label = "corgi_outbox"
