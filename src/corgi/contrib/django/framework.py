"""The task framework in use: ``django.tasks`` from Django 6 on, or its backport ``django_tasks``.

The backport is used on older releases, and if it is listed in ``INSTALLED_APPS``.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import django
from django.conf import settings

_BACKPORT = django.VERSION < (6,) or "django_tasks" in settings.INSTALLED_APPS
_PACKAGE = "django_tasks" if _BACKPORT else "django.tasks"

tasks: Any = import_module(_PACKAGE)
base: Any = import_module(f"{_PACKAGE}.base")
exceptions: Any = import_module(f"{_PACKAGE}.exceptions")
signals: Any = import_module(f"{_PACKAGE}.signals")
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
normalize_json: Any = import_module("django_tasks.utils" if _BACKPORT else "django.utils.json").normalize_json
