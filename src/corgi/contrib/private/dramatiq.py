"""The private attributes of Dramatiq that the broker and the result backend use."""

from functools import partial
from typing import Any, override

from dramatiq import Message, MessageProxy
from dramatiq.results.backend import ResultBackend

from corgi.contrib.private.checks import require

_require = partial(require, "Dramatiq", tested="1.17 to 2.2")


class Backend(ResultBackend):
    """A result backend that checks Dramatiq when it is created, and forwards its private hooks."""

    def __init__(self, **options: Any) -> None:
        _require(ResultBackend, "_get", "_store")
        super().__init__(**options)

    def _read_result(self, key: str) -> Any:
        raise NotImplementedError

    def _put_result(self, key: str, result: Any, ttl_ms: int) -> None:
        raise NotImplementedError

    @override
    def _get(self, message_key: str) -> Any:
        return self._read_result(message_key)

    @override
    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        self._put_result(message_key, result, ttl)


def check_broker() -> None:
    """Raise CorgiError "unsupported-version" if an attribute that the broker needs is missing."""
    sample: Message[Any] = Message(queue_name="sample", actor_name="sample", args=(), kwargs={}, options={})
    _require(MessageProxy(sample), "_exception")


def exception_of(message: MessageProxy) -> BaseException | None:
    """Return the exception that the message's actor has raised, if any."""
    return message._exception
