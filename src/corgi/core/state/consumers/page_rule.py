"""The CURSOR_PAGE command, which stores a page for a cursor's next checkpoint (``base/topics/cursor_pages``)."""

from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base import errors, levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.support.decoding import decode_or_none
from corgi.base.topics.cursor_pages import PAGE_BYTES_MAX
from corgi.core.state.commands import Natural, Unsigned32
from corgi.core.state.consumers.cursors import NAME_MAX, CursorKey
from corgi.core.state.group_state import GroupState


class CursorPage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of the command. It is refused unless the cursor has this ``owner_epoch``."""

    group: Annotated[str, Meta(min_length=1, max_length=NAME_MAX)]
    topic: Unsigned32
    partition: Unsigned32
    slice: Unsigned32
    owner_epoch: Natural
    page: Annotated[bytes, Meta(max_length=PAGE_BYTES_MAX)]


encode_cursor_page = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(CursorPage).decode


def apply_cursor_page(state: GroupState, body: Buffer) -> tuple[int, str]:
    """Return an error number and its detail. Repeating the command has no effect."""
    if state.level < levels.CURSOR_PAGES:
        return errors.BY_CODE["unsupported-version"].number, "the pages of a cursor need a higher feature level"
    if (wanted := decode_or_none(_decode, body)) is None:
        return errors.INVALID_ARGUMENT, "a cursor's page does not decode"
    key = CursorKey(wanted.group, TopicId(wanted.topic), wanted.partition, wanted.slice)
    if (key.topic, key.partition) not in state.partitions:
        return errors.PARTITION_NOT_OPEN, ""
    try:
        state.consumer_groups.check_may_commit(key.group, state.level)
        state.cursors.add_page(key, wanted.owner_epoch, wanted.page)
    except CorgiError as error:
        return error.kind.number, error.message
    return errors.OK, ""
