"""Decoding of a partition's batches into messages for the units that a consumer owns."""

from collections import deque
from collections.abc import Callable

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.jobs.job_headers import retried_for
from corgi.base.topics.filters import stored_filter
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage, UnitState
from corgi.client.core.slices import KeyedSlices
from corgi.client.core.subscriber import Start, Subscription
from corgi.client.stored_batches import read_stored
from corgi.client.transport.shell import Shell


class PartitionStream:
    """The stream of one partition. ``units`` holds its assigned units by slice.

    ``filtered`` receives a unit that has advanced past messages which are complete, or which its filter leaves out.
    """

    def __init__(
        self, shell: Shell, topic: str, partition: int, slices: int, filtered: Callable[[AssignedUnit], None]
    ) -> None:
        self._filtered = filtered
        self.key = (topic, partition)
        self.units: dict[int, AssignedUnit] = {}
        self.subscription: Subscription | None = None
        self._shell = shell
        self._slices = slices
        self._keyed = KeyedSlices(slices)
        self._rest: deque[DecodedRecord] = deque()  # decoded records that exceed the limit of unsettled messages
        self._next = 0  # the offset after the last batch taken

    @property
    def position(self) -> int:
        """The next offset to decode. A unit that is draining or starts later has another position."""
        if self._rest:
            return self._rest[0].offset
        return -1 if self.subscription is None else self._next

    @property
    def error(self) -> CorgiError | None:
        return None if self.subscription is None else self.subscription.error

    @property
    def has_work_before_loss(self) -> bool:
        """Whether the stream has reached lost messages, and earlier ones are not settled yet."""
        is_lost = self.error is not None and self.error.code == "record-lost"
        return is_lost and any(unit.progress.open for unit in self.units.values())

    def open(
        self,
        start: Start,
        notify: Callable[[], None],
        prefetch_bytes: int,
        labels: tuple[str, str],
        *,
        committed: bool = True,
    ) -> None:
        """Start or restart the stream at ``start``."""
        self.close()
        self._next = start.number if start.kind == "offset" else 0
        self.subscription = self._shell.core.consumer.subscribe(
            self.key[0],
            notify,
            start=start,
            partitions=(self.key[1],),
            prefetch_bytes=max(1024, prefetch_bytes),
            labels=labels,
            committed=committed,
        )

    def close(self) -> None:
        self._rest.clear()
        if self.subscription is not None:
            self._shell.core.consumer.unsubscribe(self.subscription)
            self.subscription = None

    def take(self, open_max: int) -> list[UnitMessage]:
        """Return the assigned messages of the next batch, possibly none. Raises "corrupt-batch".

        ``open_max`` limits the unsettled messages of each unit, and 0 means no limit.
        """
        if open_max:
            return self._take_some(open_max)
        while self.subscription is not None and (delivery := self.subscription.take()) is not None:
            self._next = delivery.next_offset
            messages = self._messages(read_stored(*self.key, delivery.batch), delivery.next_offset)
            if messages:
                return messages
        self._pass_hidden()
        return []

    def _pass_hidden(self) -> None:
        """Advance past the markers and aborted batches after the last batch, once that is taken.

        A checkpoint before them would look overtaken when retention deletes them.
        """
        stream = None if self.subscription is None else self.subscription.streams.get(self.key[1])
        if stream is not None and stream.passed > self._next:
            self._next = stream.passed
            self._messages([], stream.passed)
            for unit in self.units.values():
                self._filtered(unit)

    def _take_some(self, open_max: int) -> list[UnitMessage]:
        while self.subscription is not None:
            capacity = min([self._capacity(unit, open_max) for unit in self.units.values()], default=0)
            if capacity <= 0:
                break
            if not self._rest:
                delivery = self.subscription.take()
                if delivery is None:
                    self._pass_hidden()
                    break
                stored = read_stored(*self.key, delivery.batch)
                self._rest.extend([one for one in stored if one.offset >= delivery.wanted])
                self._next = delivery.next_offset
            records = [self._rest.popleft() for _ in range(min(capacity, len(self._rest)))]
            position = self.position
            messages = self._messages(records, position)
            if messages:  # otherwise they all belong to other slices
                return messages
        return []

    def _capacity(self, unit: AssignedUnit, open_max: int) -> int:
        """Return how many more messages may be open. Each can split a range, but a single one splits none."""
        parked = unit.parked.open_heads
        if parked and not self._shell.core.routing.has_cursor_pages:  # Until level 12: parked heads count as open
            parked = 0
        return max(1, open_max - unit.progress.unread_ranges) + parked - len(unit.progress.open)

    def _messages(self, records: list[DecodedRecord], position: int) -> list[UnitMessage]:
        if self._slices == 1:
            unit = self.units.get(0)
            return [] if unit is None else self._of_unit(unit, records, position)
        by_slice: dict[int, list[DecodedRecord]] = {number: [] for number in self.units}
        keyed, slices = self._keyed, self._slices
        for record in records:
            key = record.key
            number = record.offset % slices if key is None else keyed[key]
            if number in by_slice:
                by_slice[number].append(record)
        messages: list[UnitMessage] = []
        for number, some in by_slice.items():
            messages += self._of_unit(self.units[number], some, position)
        return messages

    def _matching(self, unit: AssignedUnit, records: list[DecodedRecord], source: Subscription) -> list[DecodedRecord]:
        """Leave out what the consumer group's filter refuses, and the copies that a retry made for other groups."""
        group_filter = stored_filter(source.filter) if source.filter else None
        group, _ = source.labels

        def is_wanted(record: DecodedRecord) -> bool:
            if retried_for(source.topic, record, at_any_time=True) == group:
                return True
            is_for_another = retried_for(source.topic, record) is not None
            return not is_for_another and (group_filter is None or group_filter.matches(record.headers))

        matching = list(filter(is_wanted, records))
        if len(matching) < len(records):
            unit.progress.skip({record.offset for record in records} - {record.offset for record in matching})
            self._filtered(unit)
        return matching

    def _of_unit(self, unit: AssignedUnit, records: list[DecodedRecord], position: int) -> list[UnitMessage]:
        progress = unit.progress
        if unit.state is not UnitState.ACTIVE or position <= progress.position:
            return []
        if records and records[0].offset < progress.position:
            at = progress.position
            records = [record for record in records if record.offset >= at]
        copies = (retried_for(None, one) for one in records if one.headers)
        if self.subscription is not None and (self.subscription.filter or any(copies)):
            records = self._matching(unit, records, self.subscription)
        if records and records[0].offset < unit.parked.restored_end:
            records = [record for record in records if not unit.parked.is_complete(record.offset, record.key)]
            self._filtered(unit)
        offsets = [record.offset for record in records]
        progress.slices = self._slices
        wanted = progress.register_received(offsets, position)
        if len(wanted) < len(offsets):
            chosen = set(wanted)
            records = [record for record in records if record.offset in chosen]
        topic, partition = self.key
        messages = [
            UnitMessage(
                topic,
                partition,
                record.offset,
                record.timestamp,
                record.key,
                record.value,
                tuple(record.headers) if record.headers else (),
                1,
                unit,
                None,
                record.value,
            )
            for record in records
        ]
        if messages and messages[0].offset < unit.counts.restored_end:
            for message in messages:
                message.attempt = unit.counts.of(message.offset).failed + 1
                message._suspect = unit.counts.take_suspect(message.offset)
        return messages
