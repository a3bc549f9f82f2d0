"""The requests that store and read the pages of a cursor (``base/topics/cursor_pages``)."""

from corgi.base import levels
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import OK
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.consumers import rules
from corgi.broker.consumers.queries import PAGE
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.waits import write
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.consumers.page_rule import CursorPage, encode_cursor_page
from corgi.wire.page_messages import ReadCursorPage, ReadCursorPageReply, StoreCursorPage, StoreCursorPageReply

_FEATURE = Feature(levels.CURSOR_PAGES, "more than 100 failing keys in a partition")


class CursorPages(Service):
    """Handles both requests. Ownership is checked when a page is applied."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, queries: Queries) -> None:
        self._host = host
        self._router = router
        self._queries = queries

    @handles(StoreCursorPage, permission=rules.may_store_page, feature=_FEATURE, messaging=True)
    async def store(self, client: ClientSession, message: StoreCursorPage) -> StoreCursorPageReply:
        group = self._router.to_write(message.topic, message.partition).group
        body = encode_cursor_page(CursorPage(*_key_of(message), message.owner_epoch, message.page))
        patience_s = timeout_s(message.timeout_ms)
        await write(self._host, group, CommandKind.CURSOR_PAGE, body, timeout_s=patience_s, fence=Unfenced.REQUEST)
        return StoreCursorPageReply(OK)

    @handles(ReadCursorPage, permission=rules.may_read_page, feature=_FEATURE, messaging=True)
    async def read(self, client: ClientSession, message: ReadCursorPage) -> ReadCursorPageReply:
        group = self._router.to_write(message.topic, message.partition).group
        asked = {group: (_key_of(message), message.name)}
        results = await self._queries.query(client, PAGE, asked, timeout_s(message.timeout_ms))
        results.check()
        return ReadCursorPageReply(OK, page=b"".join(results.all()))


def _key_of(message: StoreCursorPage | ReadCursorPage) -> CursorKey:
    return CursorKey(message.group, message.topic, message.partition, message.slice)
