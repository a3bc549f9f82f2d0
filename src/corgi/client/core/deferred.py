"""Records held back until their topic's metadata is known, or until earlier writes of their key have ended."""

import builtins
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.records import Header
from corgi.client.core.batch import Outcome


class Deferred(Outcome):
    """A record that cannot join a batch yet. It takes the outcome of the batch that it later joins."""

    __slots__ = (
        "acks",
        "batch",
        "bytes",
        "deadline",
        "headers",
        "index",
        "is_held",
        "key",
        "lookup_error",
        "timeout_s",
        "timestamp",
        "value",
        "wanted",
    )  # fmt: skip

    def __init__(
        self,
        topic: str,
        key: builtins.bytes | None,
        value: builtins.bytes | None,
        headers: list[Header] | None,
        timestamp: int,
        partition: int | None,
        acks: int,
        timeout_s: float,
        size: int,
    ) -> None:
        super().__init__(topic, -1 if partition is None else partition)
        self.key = key
        self.value = value
        self.headers = headers
        self.timestamp = timestamp
        self.wanted = partition
        self.acks = acks
        self.timeout_s = timeout_s
        self.deadline = 0.0
        self.bytes = size
        self.lookup_error: CorgiError | None = None  # the latest error of the metadata lookup, or why it is held
        self.is_held = False  # it waits for other writes, and not for its topic
        self.batch: Outcome | None = None
        self.index = 0  # in ``batch``

    @override
    def give_up(self) -> None:
        super().give_up()
        if self.batch is not None:
            self.batch.give_up()

    def follow(self, outcome: Outcome, index: int) -> None:
        self.batch = outcome
        self.index = index
        if not self.awaited:
            outcome.give_up()

        def done() -> None:
            if self.done:
                return
            self.partition = outcome.partition
            self.spooled_on = outcome.spooled_on
            if outcome.error is not None:
                outcome.observe_error()
                self.fail(outcome.error)
            elif outcome.base_offset < 0:
                self.succeed(outcome.base_offset, outcome.timestamp_ms)
            else:
                self.succeed(outcome.base_offset + outcome.position_of(index), outcome.timestamp_ms)

        outcome.when_done(done)
