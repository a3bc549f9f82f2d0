"""The warnings of commands about one consumer group.

Listings and limits accept a group that the cluster does not know, because it may start later. A misspelled name would
silently show the whole topic as its backlog.
"""

import contextlib
from collections.abc import AsyncIterator
lazy import difflib

from corgi.base.errors import CorgiError
from corgi.cli.connection import connected
from corgi.cli.terminal import say
lazy from corgi.client.admin.unknown_groups import group_warnings_to
lazy from corgi.client.corgi import Corgi

LIST_S = 2.0  # the warning is omitted if listing the groups takes longer


@contextlib.asynccontextmanager
async def connected_for_group(cluster: str | None, group: str) -> AsyncIterator[Corgi]:
    """Like ``connected``, and warn on stderr after a successful command if ``group`` was unknown before it.

    The warnings of the command's calls are printed too.
    """
    async with connected(cluster) as mq:
        warnings = [await _warning_about(mq, group)]  # first, because a limit creates the group
        with group_warnings_to(warnings.append):
            yield mq
    for warning in filter(None, dict.fromkeys(warnings)):
        say(f"warning: {warning}")


async def _warning_about(mq: Corgi, group: str) -> str:
    """Return the warning, or "" if the group exists or that cannot be determined."""
    try:
        names = [one.name for one in await mq.groups.list(timeout=LIST_S)]
    except CorgiError:
        return ""
    if group in names:
        return ""
    near = difflib.get_close_matches(group, names, n=1)
    hint = f"did you mean {near[0]!r}?" if near else "corgi group list shows the known groups"
    return f"consumer group {group!r} is unknown and is treated as one that has not started yet; {hint}"
