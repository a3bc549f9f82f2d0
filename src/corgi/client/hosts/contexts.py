"""The state of libraries that a plain copy of the context variables would share or lose."""

import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from importlib import import_module
from typing import Any

from corgi.client.hosts.django_connections import is_configured


def copier_of(context: Context) -> Callable[[], Context]:
    """Return a function that copies a context, with its decimal context, which ``getcontext().prec = 2`` changes."""
    decimal = sys.modules.get("decimal")
    variable = next((one for one in context if decimal and isinstance(context[one], decimal.Context)), None)
    if variable is None:
        return context.copy
    arithmetic = context[variable].copy()

    def copy() -> Context:
        own = context.copy()
        own.run(variable.set, arithmetic.copy())
        return own

    return copy


def with_locale[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return a function that has the caller's time zone and language of Django, which are valid in only one thread.

    Call it in a copy of the context, because it leaves them active.
    """
    if not is_configured():
        return function
    timezone, translation = import_module("django.utils.timezone"), import_module("django.utils.translation")
    with suppress(Exception):  # the project lacks its default zone, and may never need it
        zone, language = timezone.get_current_timezone(), translation.get_language()

        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if timezone.get_current_timezone() != zone:
                timezone.activate(zone)
            if translation.get_language() != language:
                _activate(translation, language)
            return function(*args, **kwargs)

        return call
    return function


def _activate(translation: Any, language: str | None) -> None:
    if language is None:
        translation.deactivate_all()
    else:
        translation.activate(language)
