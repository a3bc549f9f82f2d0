"""What an application has decided about a job. Every public method that settles a message passes a ``Decision``.

A decision holds the application's arguments as they were given. ``FailureHandler.failure_for`` validates them.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from corgi.client.arguments import Duration


class Action(Enum):
    ACKNOWLEDGE = auto()
    RETRY = auto()
    POSTPONE = auto()  # like a retry, but the attempt does not count
    REJECT = auto()
    RELEASE = auto()  # redeliver it at once, without counting the attempt
    FAIL = auto()  # the ``with`` block of the message has raised an exception


class Decision(NamedTuple):
    """An action with its arguments.

    Attributes:
        delay: Of ``RETRY`` and ``POSTPONE``. None retries after the consumer's backoff.
        reason: Of ``RETRY`` and ``REJECT``, for traces and dead letters.
        error: Of ``FAIL``.
    """

    action: Action
    delay: Duration | None = None
    reason: str = ""
    error: Exception | None = None


# The decisions without arguments. Compare them by identity.
ACKNOWLEDGE: Final = Decision(Action.ACKNOWLEDGE)
RELEASE: Final = Decision(Action.RELEASE)
