"""A backend for Django's tasks, and the ``corgi_worker`` command. Add this package to ``INSTALLED_APPS``."""

from corgi.contrib.django.backend import BackendError, CorgiBackend

__all__ = ["BackendError", "CorgiBackend"]
