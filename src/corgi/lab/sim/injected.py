"""Exceptions that stand for bugs. A simulated node contains these, and any other exception fails the run."""


class InjectedError(Exception):
    """An exception that a fault or a test has raised on purpose."""


def admit_injected(error: Exception) -> None:
    """Implement ``Scopes.admit``."""
    if not isinstance(error, InjectedError):
        raise error
