"""The private attributes of Django's task framework, and of its backport, that the backend uses."""

from typing import Any

from corgi.contrib.private.checks import require


def check(result_class: type) -> None:
    """Raise CorgiError "unsupported-version" if an attribute of ``TaskResult`` is missing."""
    require("Django's task framework", result_class, "_return_value", tested="from django-tasks 0.12")


def return_value_of(result: Any) -> object:
    """Return a task's value. The public property raises unless the task has succeeded."""
    return result._return_value


def set_return_value(result: Any, value: object) -> None:
    object.__setattr__(result, "_return_value", value)
