"""Copying the pages that a cursor's metadata names (``base/topics/cursor_pages``), before the cursor is written."""

from collections.abc import Iterable

from corgi.base.mirroring.mirrors import CopiedCursor
from corgi.client.core.unit_notes import named_table
from corgi.mirror.source import Source
from corgi.mirror.target import Target
from corgi.wire.messages import TopicInfo
from corgi.wire.mirror_messages import MirrorInfo


async def copy_pages(
    source: Source, target: Target, topic: TopicInfo, copy: MirrorInfo, cursors: Iterable[CopiedCursor]
) -> None:
    """Copy the pages that the partition's present cursors do not name. Raises CorgiError.

    If the source has deleted a page, its cursor has changed, and the next pass copies that.
    """
    present = {(one.group, one.slice): one.metadata for one in copy.cursors}
    for cursor in cursors:
        _, names = named_table(cursor.metadata)
        for name in [name for name in names if name not in present.get((cursor.group, cursor.slice), "")]:
            if page := await source.cursor_page((topic.name, copy.partition), cursor, name):
                await target.store_page(topic, copy.partition, cursor, page)
