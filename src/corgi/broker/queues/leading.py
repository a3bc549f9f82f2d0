"""``Leading``, the block of a coroutine that works on a partition which this node dispatches."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType

from corgi.base.errors import CorgiError
from corgi.broker.queues.partition import Partition
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import is_refusal


class Leading:
    """See ``LedPartitions.leading``."""

    __slots__ = ("_block", "_host", "_part")

    def __init__(self, host: ServiceHost, part: Partition) -> None:
        self._host = host
        self._part = part
        self._block: AbstractContextManager[None] = self._in_scope()

    async def __aenter__(self) -> Partition:
        part = self._part
        if not part.current:
            turn: Future[CorgiError | None] = Future()
            part.waiting.append(turn.resolve)
            refusal = await turn
            if refusal is not None:
                raise refusal
        if (refusal := part.refusal()) is not None:
            raise refusal
        self._block.__enter__()
        return part

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._block.__exit__(kind, error, traceback)

    @contextmanager
    def _in_scope(self) -> Iterator[None]:
        scopes = self._host.scopes
        outer = scopes.current
        _, client = outer
        scopes.current = (self._part.scope, client)
        try:
            with self._host.driver.only_while(self._part.refusal):
                yield
        except Exception as error:
            if is_refusal(error):
                raise
            self._part.scope.fail(error)
            raise CorgiError("not-leader", "the partition's dispatcher is being rebuilt") from None
        finally:
            scopes.current = outer
