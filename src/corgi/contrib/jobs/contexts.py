"""A fresh copy of the context variables for each task of a synchronous framework."""

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context

_thread = threading.local()


def run_in_copy[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function so that the context variables which it sets end with the call."""
    if not hasattr(_thread, "has_caches") and "django.core.cache" in sys.modules:
        _thread.has_caches = True
        _create_django_caches()
    return copy_context().run(function, *arguments)


def _create_django_caches() -> None:
    """Create this thread's cache backends. They are context variables, so each task would otherwise connect again."""
    with suppress(Exception):  # Django is not configured
        caches = sys.modules["django.core.cache"].caches
        for alias in caches:
            with suppress(Exception):  # it fails the tasks that use this cache
                _ = caches[alias]
