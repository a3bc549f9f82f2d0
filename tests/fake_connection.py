"""A client connection for tests that send requests straight to a node."""

from collections.abc import Sequence
from typing import Any

from corgi.base.errors import CorgiError


class Connection:
    """A ``ClientSession`` that records what the node sends, without the payloads. It is never congested.

    Attributes:
        replies: The responses, in order.
        answers: The latest response to each correlation ID.
        pushes: The pushed messages, in order.
        received: The responses and pushed messages together, in order.
    """

    def __init__(self) -> None:
        self.closed = False
        self.replies: list[Any] = []
        self.answers: dict[int, Any] = {}
        self.pushes: list[Any] = []
        self.received: list[Any] = []
        self._correlation = 0

    def next_correlation(self) -> int:
        self._correlation += 1
        return self._correlation

    def reply(self, correlation: int, response: Any, payload: Sequence[Any] = ()) -> None:
        self.replies.append(response)
        self.answers[correlation] = response
        self.received.append(response)

    def push(self, message: Any, payload: Sequence[Any]) -> None:
        self.pushes.append(message)
        self.received.append(message)

    def buffered(self) -> int:
        return 0

    def fail(self, error: CorgiError) -> None:
        raise AssertionError(f"the connection was failed: {error}")

    def pause(self) -> None: ...

    def resume(self) -> None: ...
