"""Visits many connections over several event loop iterations.

Closing a connection costs about 0.1 ms, and the connections of a burst all time out in the same second.
"""

import asyncio
from collections.abc import Callable, Sequence

ITEMS_PER_ITERATION = 64


def sweep[T](items: Sequence[T], visit: Callable[[T], None], start: int = 0) -> None:
    """Visit the first items now, and the others later. ``visit`` must tolerate a connection that has closed since."""
    end = start + ITEMS_PER_ITERATION
    if end < len(items):
        asyncio.get_running_loop().call_soon(sweep, items, visit, end)
    for item in items[start:end]:
        visit(item)
