"""The Django application that provides the ``corgi_worker`` command."""

from django.apps import AppConfig


class CorgiConfig(AppConfig):  # type: ignore[misc]
    name = "corgi.contrib.django"
    label = "corgi"
