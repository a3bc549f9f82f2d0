"""One download of parts of an object, and the verification of what arrives (ADR 48)."""

from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from corgi.base.batches.object_blocks import decode_table, join_block
from corgi.base.batches.objects import ObjectStore, Span, is_intact
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.broker.paxos_groups.object_parts import Head, block_part, head_size, object_of


class Harm(StrEnum):
    """Why an object cannot be read. Only UNREADABLE says nothing about the object itself."""

    MISSING = "missing"
    DAMAGED = "damaged"
    UNREADABLE = "unreadable"


class Fault(NamedTuple):
    """``text`` names the object."""

    harm: Harm
    text: str


Arrival = dict[Slot, bytes] | Head | Fault  # the verified content of each part, or a verified head


def fault_of(name: str, answer: bytes | CorgiError | None) -> Fault:
    """Return what an answer means that is not the wanted content."""
    if isinstance(answer, CorgiError):
        return Fault(Harm.UNREADABLE, f"the object {name} cannot be read now: {answer.message}")
    harm = Harm.MISSING if answer is None else Harm.DAMAGED
    return Fault(harm, f"the object {name} is {harm}")


class Download:
    """A whole object or its head, or with ``head`` the blocks that have these ``numbers``.

    Attributes:
        parts: What it gets.
        size: The memory that it needs, which is an estimate for a whole object.
        received: The bytes that have arrived.
        obsolete: No index refers to the object any more, so it is no fault if the store lacks it.
    """

    def __init__(self, group: GroupId, part: Slot, size: int, head: Head | None = None, numbers: range = range(0)):
        self.group = group
        self.slot = object_of(part)
        self.parts = [block_part(self.slot, number) for number in numbers] or [part]
        self.size = size
        self.received = 0
        self.obsolete = False
        self._head = head
        self._numbers = numbers
        self._answers: dict[int, bytes | CorgiError | None] = {}

    @classmethod
    def of_blocks(cls, group: GroupId, slot: Slot, head: Head, numbers: range) -> Download:
        size = sum([head.blocks[number].size + head.blocks[number].directory_size for number in numbers])
        return cls(group, slot, size, head, numbers)

    def start(self, store: ObjectStore, name: str, done: Callable[[Arrival], None]) -> int:
        """Send the requests, and return how many they are."""
        spans = self._spans()

        def answered(number: int, answer: bytes | CorgiError | None) -> None:
            self._answers[number] = answer
            self.received += len(answer) if isinstance(answer, bytes) else 0
            if len(self._answers) == len(spans):
                done(self._verify(name, [self._answers[number] for number in range(len(spans))]))

        for number, span in enumerate(spans):
            store.get(name, span, partial(answered, number))
        return len(spans)

    def _spans(self) -> list[Span | None]:
        if self._head is None:
            size = head_size(self.parts[0])
            return [Span(0, size) if size else None]
        first = self._head.blocks[self._numbers[0]]
        last = self._head.blocks[self._numbers[-1]]
        spans: list[Span | None] = [Span(first.at, last.batches.stop)]
        if last.directory.stop > len(self._head.content):
            spans.append(Span(first.directory_at, last.directory.stop))
        return spans

    def _verify(self, name: str, answers: list[bytes | CorgiError | None]) -> Arrival:
        contents = [answer for answer in answers if isinstance(answer, bytes)]
        for answer in answers:
            if not isinstance(answer, bytes):
                return fault_of(name, answer)
        return self._intact(contents) or fault_of(name, contents[0])

    def _intact(self, contents: list[bytes]) -> dict[Slot, bytes] | Head | None:
        if self._head is not None:
            return self._blocks(self._head, contents)
        if head_size(self.parts[0]):
            blocks = decode_table(contents[0], self.group, self.slot)
            return None if blocks is None else Head(contents[0], blocks)
        return {self.slot: contents[0]} if is_intact(contents[0], self.group, self.slot) else None

    def _blocks(self, head: Head, contents: list[bytes]) -> dict[Slot, bytes] | None:
        first = head.blocks[self._numbers[0]]
        batches = memoryview(contents[0])
        directories = memoryview(contents[1] if contents[1:] else head.content[first.directory_at :])
        chunks: dict[Slot, bytes] = {}
        for part, number in zip(self.parts, self._numbers, strict=True):
            block = head.blocks[number]
            own_batches = batches[block.at - first.at :][: block.size]
            own_directory = directories[block.directory_at - first.directory_at :][: block.directory_size]
            chunk = join_block(block, own_batches, own_directory)
            if chunk is None:
                return None
            chunks[part] = chunk
        return chunks
