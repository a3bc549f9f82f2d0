"""Corgi's errors as Kombu and Celery expect them. All of them can be pickled, and rebuilt from their `args`."""

from typing import Any, Self, override

import kombu.exceptions
from celery.exceptions import BackendGetMetaError, BackendStoreError, TimeoutError

from corgi import CorgiError
from corgi.base.errors import write_error
from corgi.contrib import jobs
from corgi.contrib.private import celery as private


class ClusterUnavailable(kombu.exceptions.ConnectionError):  # type: ignore[misc]
    """A failure that may pass. Celery retries it as its settings say, and then raises `OperationalError`.

    Attributes:
        in_doubt: As for `CorgiError`.
    """

    in_doubt = False

    @override
    def __str__(self) -> str:
        return str(self.reply_text)


class _WithCode(CorgiError):
    """The base of the errors that are also a framework's."""

    task_id = state = ""  # for the `repr` of Celery's backend errors

    def __init__(self, code: Any, message: str = "", hint: str = "") -> None:
        self.__dict__.update(CorgiError(code, message, hint=hint).__dict__)
        self.args = code, self.message, self.hint

    @classmethod
    def of(cls, error: CorgiError) -> Self:
        """Return an error of this class that says the same as `error`."""
        own = cls(*error.args)
        own.in_doubt = error.in_doubt
        return own


class RequestRefused(_WithCode, kombu.exceptions.KombuError):  # type: ignore[misc]
    """A failure that a retry cannot fix, such as an invalid argument or a missing permission."""


class ResultNotRead(_WithCode, BackendGetMetaError):  # type: ignore[misc]
    """The result backend could not be read."""


class ResultNotStored(_WithCode, BackendStoreError):  # type: ignore[misc]
    """The result backend could not be written."""


def timed_out() -> Exception:
    """Return the error of a wait for a result, with the text of Celery's own backends."""
    error: Exception = TimeoutError("The operation timed out.")
    return error


def is_transient(error: BaseException) -> bool:
    """Return whether a later attempt may succeed. Celery replaces a `BackendStoreError` with one that it has caused."""
    return jobs.is_transient(error.__cause__ or error if type(error) is BackendStoreError else error)


def translated(error: CorgiError) -> Exception:
    """Return the exception for Kombu."""
    if _follows_doubt(error):
        error = write_error(error, in_doubt=True)
    if not is_transient(error):
        return RequestRefused.of(error)
    if private.reply_timeout_s() is not None:  # Kombu would retry the command without a limit
        final: Exception = kombu.exceptions.OperationalError(str(error))
        return final
    unavailable = ClusterUnavailable(str(error))
    unavailable.in_doubt = error.in_doubt
    return unavailable


def _follows_doubt(error: CorgiError) -> bool:
    """Return whether Kombu is reconnecting to retry a publish in doubt. It then reports only this error."""
    handled: BaseException | None = error
    while isinstance(handled, CorgiError):
        handled = handled.__context__
    return isinstance(handled, ClusterUnavailable) and handled.in_doubt
