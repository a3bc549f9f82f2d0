"""The offsets of share groups: the first unsettled message of each partition, and the lag.

Any node can read them, by querying the leaders of the Paxos groups. They can be set or deleted only while the group has
no members.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, LeaderEpoch, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.group_configs import GroupConfigs, StoredSettings
from corgi.broker.consumers.queries import SETTLED, SettledIn
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.group_settings import CONSUMER
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.standby import check_own_group
from corgi.state.outcomes import Outcome
from corgi.state.settled import SettledKey, Settlement, encode_settlement

CONFIRM_S = 10.0

Done = Callable[[int, str], None]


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

    def describe(
        self,
        client: ClientSession,
        name: str,
        asked: Sequence[tuple[TopicId, int]] | None,
        done: Callable[[int, Sequence[SharePosition]], None],
    ) -> None:
        """Report the positions in the ``asked`` partitions, or with None in all that the group has settled in."""

        def on_result(found: QueryResults[SettledIn]) -> None:
            if found.errors:
                done(found.error, ())
                return
            reached = {
                (one.topic, one.partition): SharePosition(one.topic, one.partition, one.done_to, one.epoch, one.left)
                for one in found.all()
            }
            places = sorted(reached if asked is None else asked)
            done(OK, [reached.get(place) or SharePosition(*place, Offset(-1), LeaderEpoch(-1), -1) for place in places])

        self._queries.ask_all(client, SETTLED, name, CONFIRM_S, on_result)

    def query_exists(self, name: str, then: Callable[[bool], None]) -> None:
        """Report whether the share group exists, with or without members. Only for its coordinator."""
        if self._groups.find(name) is not None:
            then(True)
            return

        def described(_error: int, stored: StoredSettings) -> None:
            then(any(not key.startswith(CONSUMER) for key in stored.get(name, ())))

        def on_result(found: QueryResults[SettledIn]) -> None:
            if any(True for _ in found.all()):
                then(True)
            else:
                self._configs.describe(None, (name,), described)

        everywhere = dict.fromkeys(self._queries.everywhere(), name)
        self._queries.ask(None, SETTLED, everywhere, CONFIRM_S, on_result, current=False)

    def reset(self, name: str, topic: TopicId, partition: int, start: Offset | None, done: Done) -> None:
        """Set the start offset, or delete it with None. Raises "group-not-empty", or if the partition is unknown."""
        if self._groups.find(name) is not None:
            raise CorgiError("group-not-empty", f"the share group {name!r} has members")
        number = self._router.group_to_read(topic, partition)
        key = SettledKey(name, topic, partition)
        if (found := self._router.topics.by_id.get(topic)) is not None:
            check_own_group(self._host.groups[number], key, found.config)

        def forgotten(outcome: Outcome) -> None:
            if outcome.error or start is None:
                done(outcome.error, outcome.detail)
                return
            self._write(number, key, Settlement(start=start), lambda outcome: done(outcome.error, outcome.detail))

        self._write(number, key, None, forgotten)

    def _write(
        self, number: GroupId, key: SettledKey, settlement: Settlement | None, then: Callable[[Outcome], None]
    ) -> None:
        batch = encode_settlement(key, settlement, self._host.wall_ms(), self._host.meta.level)
        body = encode_data([(CHECKPOINTS, int(number), batch)])
        self._host.submit(number, CommandKind.DATA, body, then, timeout_s=CONFIRM_S, fence=Unfenced.REQUEST)
