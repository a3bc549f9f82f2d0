"""The key of a new named timer, and the timer from before feature level 11 that already has its name and key.

Such an earlier timer has only its name in the state, so its message is read to find its key. None starts once the level
is active, so a replica that has applied the level knows them all.
"""

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.jobs.origin_headers import keyed_name, named_timer_id, without_key
from corgi.base.ports import ClientSession
from corgi.broker.access.submitters import recorded_submitter, signed_batch
from corgi.broker.delays.requests import NameHolder
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import TimerReader
from corgi.broker.service.waits import barrier
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.delays.keyed_timers import plain_key
from corgi.core.state.delays.timer_keys import name_holders, new_key, public_id
from corgi.core.state.delays.timer_table import NamedTimer
from corgi.core.state.delays.timers import message_key


class TimerNames:
    """See the module."""

    def __init__(self, host: ServiceHost, read: ReadValue) -> None:
        self._host = host
        self._read = read

    def new_key(self, home: GroupId, topic: TopicId, partition: int, name: bytes, batch: Buffer) -> bytes:
        """Return the key under which a batch is stored with this name. Raises CorgiError."""
        if without_key(id_ := named_timer_id(topic, name)) != id_:
            raise CorgiError("invalid-argument", "the name of a timer must be UTF-8 text")
        return new_key(topic, partition, keyed_name(name, message_key(batch)), self._host.groups[home].level)

    def signed(self, client: ClientSession, home: GroupId, topic: TopicId, batch: memoryview) -> memoryview:
        """Return the batch to store in a named timer, whose job records its submitter. Raises CorgiError."""
        if (found := self._host.meta.topics.by_id.get(topic)) is None:
            raise CorgiError("partition-not-open", f"this node does not know a topic with the id {topic} yet")
        if not found.settings.results_group:
            return batch
        return signed_batch(batch, recorded_submitter(client, self._host.groups[home].level))

    def candidate(self, home: GroupId, key: bytes) -> NamedTimer | None:
        """Return the pending timer that may be the ``earlier`` one for a new key. Raises "not-leader"."""
        if (plain := plain_key(key)) == key:
            return None
        group = self._host.groups[home]
        if not group.is_serving or group.is_gated:
            raise CorgiError("not-leader", "another node leads the partition")
        return next(iter(name_holders(group.machine.timers.by_id, plain)), None)

    async def earlier(self, home: GroupId, key: bytes, wait_s: float) -> NameHolder | None:
        """Return the pending timer that would have this key, had it started at feature level 11."""
        if self.candidate(home, key) is None:
            return None
        await barrier(self._host, home, timeout_s=wait_s)
        if (found := self.candidate(home, key)) is None:
            return None
        holder, timer = found
        log = self._host.groups[home].machine.partitions[DELAY, int(home)]
        stored = await TimerReader(self._host, self._read, home, log, timer.topic).timer_at(timer.offset, holder)
        if stored is None or not stored.jobs:
            return None
        is_same = keyed_name(without_key(public_id(key)), stored.jobs[0][0]) == public_id(key)
        return NameHolder(holder, timer.offset, timer.due_ms) if is_same else None
