"""An upper bound for the attempts of each message, from what the consumers asked for and received.

A poll whose reply is lost may have leased messages. Only for such a poll does the log say which ones; it never says how
many attempts they cost.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator

from corgi.base.cluster.command import Buffer, CommandKind, decode_data, iter_commands
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, Slot
from corgi.broker.queues.dispatch.timed_leases import holder_number
from corgi.client.consume.received import Received
from corgi.client.core.links import Answer
from corgi.core.state.consumers.cursors import read_checkpoint
from corgi.core.state.machine import Machine
from corgi.core.state.queues.settlement_records import Settlement, lease_runs, read_settlement
from corgi.wire.messages import WireMessage
from corgi.wire.poll_messages import Poll, PollReply
from corgi.wire.queue_messages import SettleMessages


class Attempts:
    """For one consumer group and partition. ``asked`` and ``saw`` are hooks of pollers, and ``applied`` of replicas."""

    def __init__(self) -> None:
        self._starts: Counter[int] = Counter()  # by offset
        self._deliveries: defaultdict[int, set[tuple[int, int]]] = defaultdict(set)  # holder and attempt, by offset
        self._open_polls: Counter[int] = Counter()  # requests without a successful reply, by holder
        self._holders: defaultdict[int, set[int]] = defaultdict(set)  # by offset

    async def start(self, message: Received[bytes]) -> bool:
        """Start a reserved message, and return whether the consumer may handle it."""
        self._starts[message.offset] += message.suspect  # the leader may hear of it, although the reply is lost
        try:
            await message.start()
        except CorgiError:
            return False
        self._starts[message.offset] += not message.suspect
        return True

    def asked(self, request: WireMessage) -> None:
        if isinstance(request, Poll):
            self._open_polls[holder_number(request.holder)] += 1
        elif isinstance(request, SettleMessages):  # a worker turns its session lease into a timed one
            attempts = dict(request.attempts)
            for offset, _ in request.extended:
                self._deliveries[offset].add((holder_number(request.holder), attempts[offset]))

    def saw(self, request: WireMessage, answer: Answer) -> None:
        if not isinstance(request, Poll) or not isinstance(answer, PollReply) or answer.error:
            return
        holder = holder_number(request.holder)
        self._open_polls[holder] -= 1
        for offset, attempt in answer.leased:
            self._deliveries[offset].add((holder, attempt))

    def applied(self, _machine: Machine, _slot: Slot, value: Buffer) -> None:
        """Record the holders that the log names for timed leases. The state omits a lease that ends in its own slot."""
        for settlement in _settlements_in(value):
            for first, end, _, _ in lease_runs(settlement):
                for offset in range(first, end):
                    self._holders[offset].add(settlement.holder)

    def limit(self, offset: int) -> int:
        """Return the most attempts that the message can have used."""
        unanswered = sum(self._open_polls[holder] for holder in self._holders[offset])
        return self._starts[offset] + len(self._deliveries[offset]) + unanswered


def _settlements_in(value: Buffer) -> Iterator[Settlement]:
    commands = [command for command in iter_commands(value) if command.kind == CommandKind.DATA]
    for command in commands:
        for topic, _, at, length in decode_data(command.body, command.body_at).appends:
            record = read_checkpoint(value[at : at + length])[1] if topic == CHECKPOINTS else None
            if record is not None and (settlement := read_settlement(record)) is not None:
                yield settlement
