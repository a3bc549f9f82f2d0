"""Users who put one question to many Paxos groups at once: where partitions end, and that some of them begin later.

Each group may be led elsewhere, or stand still: what is told of the others is as good as if they had been asked alone.
"""

from __future__ import annotations

from corgi.base import errors
from corgi.base.ids import TopicId
from corgi.history.model import Bound, Partition
from corgi.sim.clients.client import TRANSIENT, Client, failure
from corgi.sim.clients.context import RunContext, Topic
from corgi.sim.clients.readers import END
from corgi.wire.messages import DeleteRecords, DeleteRecordsReply, ListOffsets, ListOffsetsReply, WireMessage

TRIMMED = "trimmed"  # the topic whose records are deleted
PARTITIONS_MAX = 8  # in one question
TIMEOUT_MS = 1_000
RETRY_S = 0.1
TRIM_SHARE = 0.3  # of the questions have records deleted

Place = tuple[Partition, TopicId]


class OffsetUser(Client):
    """Asks one thing at a time; what is to be deleted, until it is."""

    def __init__(self, context: RunContext, name: str, interval: float) -> None:
        super().__init__(context, name)
        self.interval = interval
        self.topic = Topic(TRIMMED, self.chance.choice((2, 4)), trimmed=True)
        self._ends: dict[Partition, int] = {}  # as they were told last
        self._trims: dict[Partition, tuple[TopicId, int]] = {}  # asked for, and not confirmed
        self._busy = False

    def start(self) -> None:
        super().start()
        self.world.after(self.interval, self._tick)

    def idle(self) -> bool:
        return not self._trims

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

    # ---- where partitions end

    def _survey(self) -> None:
        places = self.context.partitions()
        if not places:
            return
        asked = self.chance.sample(places, min(len(places), PARTITIONS_MAX))
        invoked = self.world.now
        message = ListOffsets(tuple((topic, partition.number, END) for partition, topic in asked), TIMEOUT_MS)
        self._busy = self.ask(message, b"", lambda reply, _: self._told(asked, invoked, reply))

    def _told(self, asked: list[Place], invoked: float, reply: WireMessage | None) -> None:
        self._busy = False
        if not isinstance(reply, ListOffsetsReply):
            return
        for (partition, _), (error, end, _) in zip(asked, reply.partitions, strict=True):
            if error == errors.OK:
                self.context.history.bounds.append(Bound(self.name, partition, invoked, self.world.now, end))
                self._ends[partition] = end
        if self.chance.random() < TRIM_SHARE:
            self._choose()

    # ---- where they begin

    def _choose(self) -> None:
        """Have something deleted, perhaps all that is there."""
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
                text = f"{partition} was to begin at {wanted}, and {self.name} is told {start}"
                self.context.violate("log-start", text)
            del self._trims[partition]

    def _check_refusal(self, error: int | None) -> None:
        if error is not None and error != -1 and error not in TRANSIENT:
            code = errors.BY_NUMBER[error].code
            self.context.violate("unjustified-refusal", f"{self.name} may not have records deleted: {code}")
