"""The settled jobs that ``cleanup=settled`` keeps until a standby's mirror has copied them (ADR 45).

This only saves a mirror from repeating its wait, so it is not replicated: the mirror detects what was deleted anyway.

Invariant: a mirror keeps no message that was stored more than KEEP_MS ago, and none beyond its connection.
"""

from collections.abc import Mapping

from corgi.base.ids import GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.core.state.partitions.index import PartitionLog

KEEP_MS = 60_000

_Offsets = Mapping[tuple[TopicId, int], int]


class KeptJobs:
    """The offset from which on each mirror still needs the messages of a partition."""

    def __init__(self) -> None:
        self._needed: dict[GroupId, dict[ClientSession, _Offsets]] = {}

    def keep(self, client: ClientSession, group: GroupId, offsets: _Offsets) -> None:
        """Replace what a client needs in one Paxos group."""
        if offsets and not client.closed:
            self._needed.setdefault(group, {})[client] = offsets
        else:
            self._needed.get(group, {}).pop(client, None)

    def release(self, client: ClientSession) -> None:
        for by_client in self._needed.values():
            by_client.pop(client, None)

    def first_needed(self, group: GroupId, log: PartitionLog) -> int:
        """Return the lowest offset that a mirror needs, or the end of the partition."""
        place = log.topic, log.partition
        offsets = [needed[place] for needed in self._needed.get(group, {}).values() if place in needed]
        return min([log.end, *offsets])
