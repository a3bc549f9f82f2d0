"""Retry policy: whether a failed message gets another attempt, and after what backoff."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypedDict, cast

from corgi.base.errors import CorgiError
from corgi.base.support.backoff import Backoff
from corgi.client.arguments import Duration, between, seconds
from corgi.client.consume.tracebacks import Reason, traceback_of
from corgi.client.defaults import DefaultNumber, DefaultText

ATTEMPTS_MAX = 1_000_000
ATTEMPTS: Final[int] = DefaultNumber(36)  # these defaults outlast an outage of about a day
BACKOFF: Final[str] = DefaultText("1s")
BACKOFF_MAX: Final[str] = DefaultText("1h")
SHORT_BACKOFF = "100ms"  # the defaults of receivers, and of runs whose callers wait for the retries
SHORT_BACKOFF_MAX = "30s"
TEST_ATTEMPTS = 8  # about 13 s


class RetryOptions(TypedDict):
    """The keyword arguments with which a consumer selects its retry policy."""

    attempts: int
    backoff: Duration
    backoff_max: Duration


RETRY_FOR_A_DAY: Final = cast("RetryOptions", frozendict(attempts=36, backoff="1s", backoff_max="1h"))
"""The default retry policy, which outlasts an outage of about 24 hours.

Pass it as `**corgi.RETRY_FOR_A_DAY` to `receiver`, which has other defaults, or to make a run with `until_idle` wait
for its retries.
"""


class Rejected(Exception):
    """A failure that no retry can fix. The message is dead-lettered at once."""


class RetryRequested(Exception):
    """The application called ``message.retry()``. ``after_s`` is None for the usual backoff."""

    def __init__(self, after_s: float | None) -> None:
        super().__init__("the application called retry()")
        self.after_s = after_s


class Postponed(Exception):
    """The application called ``message.postpone()``. The attempt does not count."""

    def __init__(self, delay_s: float) -> None:
        super().__init__("the application called postpone()")
        self.delay_s = delay_s


class Waiting(Postponed):
    """A flow waits. An early redelivery is harmless, because its journal says whether the wait is over."""


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Exponential backoff with jitter, up to a number of attempts.

    Attributes:
        attempts: Total number of attempts, including the first.
        backoff_s: Delay after the first failure. It doubles with each further failure.
        backoff_max_s: Upper bound of the delay, before a jitter of 25 % either way.
        chance: Source of random numbers between 0 and 1.
        restarts: The count starts again at each stored step, so only the handler knows whether attempts are left.
    """

    attempts: int
    backoff_s: float
    backoff_max_s: float
    chance: Callable[[], float]
    restarts: bool = False

    @classmethod
    def from_arguments(
        cls,
        attempts: int,
        backoff: Duration = BACKOFF,
        backoff_max: Duration = BACKOFF_MAX,
        chance: Callable[[], float] = lambda: 0.5,
    ) -> RetryPolicy:
        """Validate the user's arguments. Raises "invalid-argument"."""
        backoff_s = seconds(backoff, "backoff")
        backoff_max_s = max(backoff_s, seconds(backoff_max, "backoff_max"))
        return cls(checked_attempts(attempts), backoff_s, backoff_max_s, chance)

    @classmethod
    def for_waiting_run(
        cls, attempts: int, backoff: Duration, backoff_max: Duration, chance: Callable[[], float], *, is_test: bool
    ) -> RetryPolicy:
        """Like ``from_arguments``, with shorter defaults, because the caller waits for the retries."""
        return cls.from_arguments(
            TEST_ATTEMPTS if is_test and attempts is ATTEMPTS else attempts,
            SHORT_BACKOFF if backoff is BACKOFF else backoff,
            SHORT_BACKOFF_MAX if backoff_max is BACKOFF_MAX else backoff_max,
            chance,
        )

    def allows(self, attempt: int) -> bool:
        """Return whether a message may have this attempt, counted from 1."""
        return allows_attempt(attempt, self.attempts)

    def delay_s(self, attempt: int) -> float:
        """Return the backoff that follows the given failed attempt, counted from 1."""
        backoff = Backoff(self.backoff_s, self.backoff_max_s, self.chance)
        backoff.failures = attempt - 1
        return backoff.next()

    def decide(self, attempt: int, error: BaseException) -> float | None:
        """Return the delay before the next attempt, or None if the message must be dead-lettered."""
        if isinstance(error, Rejected) or not self.allows(attempt + 1):
            return None
        if isinstance(error, RetryRequested) and error.after_s is not None:
            return error.after_s
        return self.delay_s(attempt)


def checked_attempts(attempts: int) -> int:
    """Validate the user's number of attempts. Raises "invalid-argument"."""
    return int(attempts) if attempts is ATTEMPTS else between(attempts, "attempts", 1, ATTEMPTS_MAX)


def allows_attempt(attempt: int, attempts: int) -> bool:
    """Return whether an attempt is within a limit. Nothing else in the client decides that attempts are used up."""
    return attempt <= attempts


def retry_request(after: Duration | None, delay_max_s: float) -> RetryRequested:
    """Validate the argument of ``message.retry()``. Raises "invalid-argument"."""
    after_s = None if after is None else seconds(after, "after", zero=True)
    if after_s is not None and after_s > delay_max_s:
        raise CorgiError(
            "invalid-argument",
            f"a retry on this topic can be delayed by at most {delay_max_s / 86_400:g} days, not {after!r}",
            hint="for a longer wait, publish the message again with delay=",
        )
    return RetryRequested(after_s)


def error_text(error: BaseException) -> str:
    """Describe an exception as text that can always be encoded as UTF-8, whatever its ``__str__`` does."""
    try:
        text = str(error).encode(errors="backslashreplace").decode()
    except Exception:  # noqa: BLE001 - application code
        text = "<str() failed>"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def reason_text(reason: str | BaseException) -> str:
    """Return the application's reason for a failure as text that can be encoded as UTF-8, with its traceback."""
    if isinstance(reason, BaseException):
        return Reason.of(error_text(reason), traceback_of(reason))
    if isinstance(reason, Reason):
        return reason
    return str(reason).encode(errors="backslashreplace").decode()
