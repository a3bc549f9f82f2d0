"""The offsets of share groups: the first unsettled message of each partition, and the lag.

Any node can read them, by querying the leaders of the Paxos groups. They can be set or deleted only while the group has
no members.
"""

from collections.abc import Sequence
from typing import NamedTuple

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.ids import CHECKPOINTS, GroupId, LeaderEpoch, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.changes import check_no_workers
from corgi.broker.consumers.group_configs import GroupConfigs
from corgi.broker.consumers.queries import SETTLED
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.group_settings import CONSUMER
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.standby import check_own_group
from corgi.broker.service.waits import write
from corgi.core.state.commands import guard_group_at
from corgi.core.state.consumers.consumer_groups import ABSENT, fence_key
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement

CONFIRM_S = 10.0


class SharePosition(NamedTuple):
    """A share group's position in a partition. ``start`` is -1 if it has settled nothing there."""

    topic: TopicId
    partition: int
    start: Offset
    epoch: LeaderEpoch
    lag: int


class ShareOffsets:
    """Reads and changes the start offsets of share groups."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        groups: ShareGroups,
        configs: GroupConfigs,
    ) -> None:
        self._host = host
        self._router = router
        self._queries = queries
        self._groups = groups
        self._configs = configs

    async def describe(
        self, client: ClientSession, name: str, asked: Sequence[tuple[TopicId, int]] | None
    ) -> list[SharePosition]:
        """Return the positions in the ``asked`` partitions, or with None in all that the group has settled in."""
        results = await self._queries.query_all(client, SETTLED, name, CONFIRM_S)
        results.check()
        reached = {
            (row.topic, row.partition): SharePosition(row.topic, row.partition, row.done_to, row.epoch, row.left)
            for row in results.all()
        }
        places = sorted(reached if asked is None else asked)
        return [reached.get(place) or SharePosition(*place, Offset(-1), LeaderEpoch(-1), -1) for place in places]

    async def exists(self, name: str) -> bool:
        """Return whether the share group exists, with or without members. Only for its coordinator."""
        if self._groups.find(name) is not None:
            return True
        everywhere = dict.fromkeys(self._queries.everywhere(), name)
        settled = await self._queries.query(None, SETTLED, everywhere, CONFIRM_S, current=False)
        if any(settled.rows.values()):
            return True
        _, stored = await self._configs.describe(None, (name,))
        return any(not key.startswith(CONSUMER) for key in stored.get(name, ()))

    async def confirm_no_workers(self, name: str, topic: TopicId) -> None:
        """Raise "group-not-empty" if an SDK worker would make ``reset`` fail in some partition of a topic."""
        found = self._router.topics.by_id.get(topic)
        asked = dict.fromkeys(map(GroupId, found.partition_groups() if found else ()), name)
        results = await self._queries.query(None, SETTLED, asked, CONFIRM_S)
        results.check()
        sets = {number: [row for row in rows if row.topic == topic] for number, rows in results.rows.items()}
        check_no_workers(self._host, name, sets)

    async def reset(self, name: str, topic: TopicId, partition: int, start: Offset | None) -> None:
        """Set the start offset, or delete it with None. Raises like ``confirm_empty``, or for an unknown partition."""
        await self._groups.confirm_empty(name)
        number = self._router.group_to_read(topic, partition)
        key = SettledKey(name, topic, partition)
        if (found := self._router.topics.by_id.get(topic)) is not None:
            check_own_group(self._host.groups[number], key, found.config)
        records = [None] if start is None else [None, Settlement(start=start)]
        batches = [encode_settlement(key, one, self._host.wall_ms()) for one in records]
        not_being_deleted = guard_group_at(fence_key(name), ABSENT)  # a guard also makes the command atomic
        body = encode_data([(CHECKPOINTS, int(number), batch) for batch in batches], [not_being_deleted])
        await write(self._host, number, CommandKind.DATA, body, timeout_s=CONFIRM_S, fence=Unfenced.REQUEST)
