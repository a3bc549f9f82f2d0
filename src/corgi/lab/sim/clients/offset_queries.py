"""Clients whose requests span many Paxos groups: they list end offsets and delete records.

Each group may have another leader or be stalled. The results for the other groups must be as good as if they had been
requested separately.
"""

from typing import override

from corgi.base import errors
from corgi.base.ids import TopicId
from corgi.lab.history.model import Bound, Partition
from corgi.lab.sim.clients.client import TRANSIENT, Client, failure
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.readers import END
from corgi.wire.messages import DeleteRecords, DeleteRecordsReply, ListOffsets, ListOffsetsReply, WireMessage

TRIMMED = "trimmed"  # the topic whose records are deleted
PARTITIONS_MAX = 8  # in one request
TIMEOUT_MS = 1_000
TRIM_SHARE = 0.3  # of the queries are followed by a deletion

PartitionRef = tuple[Partition, TopicId]


class OffsetUser(Client):
    """Sends one request at a time, and retries a deletion until it is confirmed."""

    def __init__(self, context: RunContext, name: str, interval: float) -> None:
        super().__init__(context, name)
        self.interval = interval
        self.topic = Topic(TRIMMED, self.chance.choice((2, 4)), trimmed=True)
        self._ends: dict[Partition, int] = {}  # as last reported
        self._trims: dict[Partition, tuple[TopicId, int]] = {}  # requested but not confirmed
        self._busy = False

    @override
    def start(self) -> None:
        super().start()
        self.world.after(self.interval, self._tick)

    @override
    def idle(self) -> bool:
        return not self._trims

    @override
    def describe(self) -> str:
        return f"{super().describe()}: to delete {self._trims}"

    def _tick(self) -> None:
        if self.context.producing or self._trims:
            self.world.after(self.interval * (0.5 + self.chance.random()), self._tick)
        if self._busy or self.session is None:
            return
        if self._trims:
            self._trim()
        elif self.context.producing:
            self._survey()

    # ---- end offsets

    def _survey(self) -> None:
        places = self.context.partitions()
        if not places:
            return
        asked = self.chance.sample(places, min(len(places), PARTITIONS_MAX))
        invoked = self.world.now
        message = ListOffsets(tuple((topic, partition.number, END) for partition, topic in asked), TIMEOUT_MS)
        self._busy = self.ask(message, b"", lambda reply, _: self._ends_listed(asked, invoked, reply))

    def _ends_listed(self, asked: list[PartitionRef], invoked: float, reply: WireMessage | None) -> None:
        self._busy = False
        if not isinstance(reply, ListOffsetsReply):
            return
        for (partition, _), (error, end, _) in zip(asked, reply.partitions, strict=True):
            if error == errors.OK:
                self.context.history.bounds.append(Bound(self.name, partition, invoked, self.world.now, end))
                self._ends[partition] = end
        if self.chance.random() < TRIM_SHARE:
            self._choose()

    # ---- deleting records

    def _choose(self) -> None:
        """Choose records to delete, sometimes all of a partition."""
        for partition, topic in self.context.partitions():
            end = self._ends.get(partition, 0)
            if partition.topic == TRIMMED and end and self.chance.random() < 0.7:
                self._trims[partition] = (topic, end if self.chance.random() < 0.1 else self.chance.randrange(end) + 1)
        if self._trims:
            self._trim()

    def _trim(self) -> None:
        asked = list(self._trims)
        entries = tuple((self._trims[partition][0], partition.number, self._trims[partition][1]) for partition in asked)
        self._busy = self.ask(DeleteRecords(entries, TIMEOUT_MS), b"", lambda reply, _: self._trimmed(asked, reply))

    def _trimmed(self, asked: list[Partition], reply: WireMessage | None) -> None:
        self._busy = False
        if not isinstance(reply, DeleteRecordsReply):
            self._check_refusal(failure(reply))
            return
        for partition, (error, start) in zip(asked, reply.partitions, strict=True):
            wanted = self._trims[partition][1]
            if error:
                self._check_refusal(error)
                continue
            if start < wanted:
                text = f"{partition} was to begin at {wanted}, but {self.name} got {start}"
                self.context.violate("log-start", text)
            del self._trims[partition]

    def _check_refusal(self, error: int | None) -> None:
        if error is not None and error != -1 and error not in TRANSIENT:
            code = errors.BY_NUMBER[error].code
            self.context.violate("unjustified-refusal", f"{self.name} may not have records deleted: {code}")
