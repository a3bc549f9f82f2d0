"""The task framework in use: ``django.tasks`` from Django 6 on, or its backport ``django_tasks``.

The backport is used on older releases, and if it is listed in ``INSTALLED_APPS``.
"""

import os
from importlib import import_module
from typing import Any

import django
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import ImproperlyConfigured


def _needs_backport() -> bool:
    has_settings = settings.configured or os.environ.get(ENVIRONMENT_VARIABLE)
    return django.VERSION < (6,) or bool(has_settings and "django_tasks" in settings.INSTALLED_APPS)


def check_choice() -> None:
    """Raise ImproperlyConfigured if the settings, which came after this import, need the other framework."""
    if _needs_backport() and not _BACKPORT:
        raise ImproperlyConfigured(
            "corgi.contrib.django was imported before Django's settings were configured, so it does not use "
            "django_tasks; configure them first"
        )


_BACKPORT = _needs_backport()
_PACKAGE = "django_tasks" if _BACKPORT else "django.tasks"

tasks: Any = import_module(_PACKAGE)
base: Any = import_module(f"{_PACKAGE}.base")
exceptions: Any = import_module(f"{_PACKAGE}.exceptions")
signals: Any = import_module(f"{_PACKAGE}.signals")
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
normalize_json: Any = import_module("django_tasks.utils" if _BACKPORT else "django.utils.json").normalize_json
