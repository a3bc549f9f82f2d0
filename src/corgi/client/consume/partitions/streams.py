"""The partition streams of a member of a consumer group, which are read in rotation."""

import logging
from collections.abc import Callable, Iterable, Mapping

from corgi.base.errors import CorgiError
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.partition_stream import PartitionStream
from corgi.client.consume.partitions.start_offsets import EARLIEST, offsets_error
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.core.subscriber import Start
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Unit
from corgi.wire.messages import ListOffsets, ListOffsetsReply

logger = logging.getLogger("corgi.client")
OPEN_MAX = 20_000  # unsettled messages per consumer, at which reading stops
EXACT_OPEN_MAX = 1_000  # per unit with exactly-once, which keeps a checkpoint within its limit of ranges


class Streams:
    """One stream for each partition in ``units``. ``notify`` reports new messages, and ``fail`` a permanent error.

    ``filtered`` receives each unit whose progress must be committed, because a filter has left out messages.
    """

    def __init__(
        self,
        shell: Shell,
        options: ConsumeOptions,
        units: Mapping[Unit, AssignedUnit],
        member: Callable[[], str],
        notify: Callable[[], None],
        fail: Callable[[CorgiError], None],
        filtered: Callable[[AssignedUnit], None],
    ) -> None:
        self.skipped = 0  # gaps where retention deleted unread messages
        self.on_deleted: Callable[[AssignedUnit], None] | None = None  # replaces ``fail`` for a retry topic
        self.follows = False  # ``on_deleted`` applies to every topic
        self._shell = shell
        self.options = options
        self._units = units
        self._member = member
        self._notify = notify
        self._fail = fail
        self._filtered = filtered
        self._exact = options.semantics == "exactly_once"
        self._streams: dict[tuple[str, int], PartitionStream] = {}
        self._order: list[PartitionStream] = []
        self._paused: set[int] = set()
        self._all_paused = False

    def take(self, *, fair: bool = False) -> list[UnitMessage] | None:
        """Return the messages of one batch, an empty list if there are none, or None if too many are unsettled.

        With ``fair``, a partition that holds less than its share of ``OPEN_MAX`` is read even beyond that limit, so
        that a blocked partition cannot starve the others. Lost messages are then reported only once those before them
        are settled, so that continuing after the loss skips nothing else.
        """
        full = sum([len(unit.progress.open) for unit in self._units.values()]) >= OPEN_MAX
        if full and not fair:
            return None
        waits = full
        for _ in range(len(self._order)):
            stream = self._order.pop(0)
            self._order.append(stream)
            if self._all_paused or stream.key[1] in self._paused or any(unit.full for unit in stream.units.values()):
                continue
            if full and sum([len(unit.progress.open) for unit in stream.units.values()]) * len(self._order) >= OPEN_MAX:
                continue
            messages = stream.take(self._open_max(stream))
            if messages:
                return messages
            if fair and stream.has_work_before_loss:
                waits = True
            elif stream.error is not None:
                self._failed(stream, stream.error)
        return None if waits else []

    def _open_max(self, stream: PartitionStream) -> int:
        """Return the limit of a unit's unsettled messages, or 0 for none.

        Retry topics get at most half of ``OPEN_MAX``, so that waiting retries never stop new messages.
        """
        if stream.key[0] in self.options.optional:
            optional = sum([unit.topic in self.options.optional for unit in self._units.values()])
            share = max(1, OPEN_MAX // 2 // max(1, optional))
            # Until level 12: without pages, an exactly-once checkpoint must hold all its ranges.
            is_limited = self._exact and not self._shell.core.routing.has_cursor_pages
            return min(share, EXACT_OPEN_MAX) if is_limited else share
        return EXACT_OPEN_MAX if self._exact else 0

    @property
    def attached(self) -> bool:
        """Whether every stream is attached to a node."""
        return all(stream.subscription is not None and stream.subscription.attached for stream in self._order)

    def pause(self, partitions: Iterable[int] | None) -> None:
        """Stop delivering from these partitions, or from all if None."""
        if partitions is None:
            self._all_paused = True
        else:
            self._paused |= set(partitions)

    def resume(self, partitions: Iterable[int] | None) -> None:
        self._all_paused = False
        self._paused -= self._paused.copy() if partitions is None else set(partitions)

    def of(self, topic: str, partition: int) -> PartitionStream:
        """Return the stream of a partition. Raises "not-delivered" if it is not assigned."""
        stream = self._streams.get((topic, partition))
        if stream is None:
            raise CorgiError("not-delivered", f"{topic}/{partition} is not assigned to this consumer")
        return stream

    def attach(self, unit: AssignedUnit) -> None:
        """Stream the unit's partition, from the unit's position or earlier."""
        key = (unit.topic, unit.partition)
        stream = self._streams.get(key)
        if stream is None:
            stream = self._streams[key] = PartitionStream(self._shell, *key, self.options.member.slices, self._filtered)
            self._order.append(stream)
        behind = stream.subscription is None or unit.progress.position < stream.position
        stream.units[unit.slice] = unit
        if behind:
            earliest = unit.committed is None and unit.progress.position == 0
            self.open(stream, Start("earliest") if earliest else Start("offset", unit.progress.position))

    def open(self, stream: PartitionStream, start: Start) -> None:
        """Start or restart a stream at ``start``."""
        share = self.options.prefetch_bytes // max(1, len(self._streams))
        labels = (self.options.member.group, self._member())
        stream.open(start, self._notify, share, labels, committed=self.options.committed)

    def detach(self, unit: AssignedUnit) -> None:
        """Stop reading the unit."""
        key = (unit.topic, unit.partition)
        stream = self._streams.get(key)
        if stream is None or stream.units.get(unit.slice) is not unit:
            return
        del stream.units[unit.slice]
        if not stream.units:
            stream.close()
            del self._streams[key]
            self._order.remove(stream)

    def _failed(self, stream: PartitionStream, error: CorgiError) -> None:
        """Skip to the oldest stored message if retention has overtaken the stream. Other errors are permanent."""
        may_be_deleted = self.follows or stream.key[0] in self.options.optional
        if error.code == "unknown-topic" and may_be_deleted and self.on_deleted is not None:
            for unit in list(stream.units.values()):
                self.on_deleted(unit)
            return
        if error.code != "offset-out-of-range":
            self._fail(error)
            return
        position = stream.position
        stream.close()

        def answered(_: PendingRequest, answer: Answer, __: memoryview) -> None:
            if self._streams.get(stream.key) is not stream:
                return
            if isinstance(answer, ListOffsetsReply) and answer.partitions[0][1] > position:
                first = answer.partitions[0][1]
                self.skipped += 1
                logger.warning("%s/%d: retention deleted offsets %d to %d before consumer group %r read them",
                               *stream.key, position, first - 1, self.options.member.group)  # fmt: skip
                self.open(stream, Start("offset", first))
            else:
                self._fail(answer if isinstance(answer, CorgiError) else error)

        unit = next(iter(stream.units.values()))
        message = ListOffsets(((unit.topic_id, unit.partition, EARLIEST),))
        self._shell.core.ask(
            message, answered, group=self._shell.core.routing.group_of(unit.topic, unit.partition), judge=offsets_error
        )
