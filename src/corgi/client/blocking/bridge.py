"""Access to the asyncio client behind a synchronous one, for our own adapters."""

from collections.abc import Callable, Coroutine
from typing import Any

from corgi.client.blocking.generated.corgi import CorgiForwarders
from corgi.client.blocking.limits import REQUESTS, Limit
from corgi.client.corgi import Corgi


def call_asynchronous[T](
    mq: CorgiForwarders, function: Callable[[Corgi], Coroutine[Any, Any, T]], limit: Limit = REQUESTS
) -> T:
    """Run a coroutine function in the thread of a synchronous client, and wait for its result."""
    return mq._thread.call(lambda: function(mq._mq), limit)
