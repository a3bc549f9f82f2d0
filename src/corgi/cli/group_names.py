"""A warning about consumer groups that the cluster does not know.

Queue commands accept such a group, because it may start later. A misspelled name would silently show the whole topic
as its backlog.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from corgi.base.errors import CorgiError
from corgi.cli.connection import connected
from corgi.cli.terminal import say

if TYPE_CHECKING:
    from corgi.client.corgi import Corgi

LIST_S = 2.0  # the warning is omitted if listing the groups takes longer


@contextlib.asynccontextmanager
async def connected_for_group(cluster: str | None, group: str) -> AsyncIterator[Corgi]:
    """Like ``connected``, and warn on stderr after a successful command if ``group`` was unknown before it."""
    async with connected(cluster) as mq:
        warning = await _warning(mq, group)  # first, because a purge creates the group
        yield mq
    if warning:
        say(warning)


async def _warning(mq: Corgi, group: str) -> str:
    import asyncio
    import difflib

    try:
        async with asyncio.timeout(LIST_S):
            names = [one.name for one in await mq.groups.list()]
    except (CorgiError, TimeoutError):
        return ""
    if group in names:
        return ""
    near = difflib.get_close_matches(group, names, n=1)
    hint = f"did you mean {near[0]!r}?" if near else "corgi group list shows the known groups"
    return f"warning: consumer group {group!r} is unknown and is treated as one that has not started yet; {hint}"
