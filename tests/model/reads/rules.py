"""What docs/guides/topics.md and transactions.md promise to a reader of committed messages."""

import msgspec

from model.states import Mismatch, State

TOPIC = "ledger"
GROUP = "workers"  # whose settlements allow the deletion of messages
KEYS = ("a", "b", "c")


class Entry(msgspec.Struct):
    key: str
    is_open: bool = False  # in the open transaction
    is_aborted: bool = False
    is_settled: bool = False
    is_trimmed: bool = False


class ReadModel(State):
    log: dict[int, Entry] = msgspec.field(default_factory=dict)  # by value, in the order of publishing

    @property
    def cleanup(self):
        if self.has("settled"):
            return "settled"
        return "compact" if self.has("compacted") else "delete"

    def first_open(self):
        """Return the message at which readers wait, or None."""
        return next((number for number, entry in self.log.items() if entry.is_open), None)

    def decided(self):
        """Return the messages before the open transaction."""
        numbers = list(self.log)
        first_open = self.first_open()
        return numbers if first_open is None else numbers[: numbers.index(first_open)]

    def committed(self):
        return [number for number in self.decided() if not self.log[number].is_aborted]

    def readable(self):
        """Return the messages that a reader may receive."""
        return [number for number in self.committed() if not self.log[number].is_trimmed]

    def required(self):
        """Return the messages that every reader must receive, because no cleanup may have deleted them."""
        if self.cleanup == "compact":
            newest = {self.log[number].key: number for number in self.committed()}
            return [number for number in self.readable() if number in newest.values()]
        return [number for number in self.readable() if not self.log[number].is_settled]

    def check_read(self, received, first):
        """Compare what a reader has received from the message ``first`` on."""
        for number in received:
            if number not in self.readable():
                raise Mismatch("a reader receives a message that is uncommitted or trimmed", number)
        if received != sorted(set(received)):
            raise Mismatch("a reader receives messages twice or out of order", received)
        for number in self.required():
            if number >= first and number not in received:
                raise Mismatch("a reader skips a message", number)
