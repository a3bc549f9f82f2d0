"""The problems and warnings about disk space in a health report, as pairs of code and text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from corgi.wire.messages import StatusReply

FREE_SPACE = "trim or delete topics, shorten retention, or add disk space"


def reserve_problems(replies: Sequence[StatusReply]) -> list[tuple[str, str]]:
    """Report what full disks refuse besides new messages."""
    if any(reply.counters.get("disk_only_deletes") for reply in replies):
        text = "consumers cannot work, because the full disks accept only deletions"
        return [("disk-reserve-spent", f"{text}: {FREE_SPACE}")]
    if any(reply.counters.get("disk_results_wait") for reply in replies):
        text = "results and dead letters wait, because they have used their part of the full disks"
        return [("disk-reserve-low", f"{text}: purge queues, {FREE_SPACE}")]
    return []
