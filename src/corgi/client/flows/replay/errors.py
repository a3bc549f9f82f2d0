"""The errors after which a function's job gets no further attempt."""

from corgi.base.errors import Code, CorgiError
from corgi.client.consume.retry_policy import Rejected


class FinalError(Rejected):
    """An error that no retry can fix. A function raises it, or a subclass, to become a dead letter at once."""


class WaitTimeoutError(TimeoutError, FinalError):
    """No value was sent within the timeout of `Context.wait_for`. It is a `TimeoutError`, and final unless caught."""


class StepError(CorgiError, FinalError):
    """A step that would fail in the same way in every attempt.

    One that ``is_mismatch`` says that the function does not fit its journal. That undoes nothing, so that a bad deploy
    can be rolled back.
    """

    is_mismatch = False

    @classmethod
    def mismatch(cls, code: Code, text: str, hint: str = "") -> StepError:
        error = cls(code, text, hint=hint or "restore the earlier code, and retry the dead letter")
        error.is_mismatch = True
        return error

    @classmethod
    def of(cls, error: CorgiError) -> StepError:
        return cls(error.code, error.message, hint=error.hint)


class _AsFinal:
    """Raises a block's CorgiError as a StepError."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, CorgiError) and not isinstance(error, StepError):
            raise StepError.of(error) from error.__cause__


as_final = _AsFinal()


class Interrupted(BaseException):
    """Ends a plain function whose job waits, or whose attempt is over. ``except Exception`` lets it pass."""


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and its subgroups, or else the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves(member)]
    return [error]
