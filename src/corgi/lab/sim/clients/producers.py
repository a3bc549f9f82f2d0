"""Protocol-level producers: one that follows the idempotent rules, and one that never retries."""

from typing import override

from corgi.base import errors
from corgi.base.ids import Offset, TopicId
from corgi.base.limits import PRODUCER_WINDOW
from corgi.base.records import encode_batch
from corgi.lab.history.model import FAILED, OK, UNKNOWN, Partition, Send
from corgi.lab.sim.clients.client import REFUSED, TRANSIENT, PacedClient, failure
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.records import date, make, note_keys
from corgi.wire.messages import InitProducer, InitProducerReply, Produce, ProduceReply, WireMessage

ACKS_NONE, ACKS_LEADER, ACKS_QUORUM = 0, 1, 2
RETRY_S = 0.03
RETRY_MAX_S = 0.5  # between repeated failures
BURST_INTERVAL_S = 0.000_3


class Lane:
    """One partition of an idempotent producer, with its unacknowledged batches in order."""

    __slots__ = ("asked", "made", "must_resend", "partition", "sequence", "topic", "unsettled")

    def __init__(self, partition: Partition, topic: TopicId) -> None:
        self.partition = partition
        self.topic = topic
        self.sequence = 0
        self.made = 0  # batches
        self.unsettled: list[tuple[Send, bytes, int]] = []  # with the batch's number
        self.asked = 0  # pending requests that carry a batch of this lane
        self.must_resend = False  # a batch failed: resend everything once no request is pending

    @property
    def full(self) -> bool:
        """Whether another batch would push the oldest unacknowledged one out of the broker's deduplication window."""
        return bool(self.unsettled) and self.made - self.unsettled[0][2] >= PRODUCER_WINDOW


class IdempotentProducer(PacedClient):
    """Keeps up to five batches per partition in flight, and resends them in order on any connection."""

    def __init__(self, context: RunContext, name: str, interval: float, lanes_max: int, burst: int) -> None:
        """Send a ``burst`` of requests every ``interval`` seconds, to at most ``lanes_max`` partitions."""
        super().__init__(context, name, interval)
        self.burst = burst
        self.lanes_max = lanes_max
        self.lanes: dict[Partition, Lane] = {}
        self.identity: tuple[int, int] | None = None
        self._made = 0
        self._retry_s = RETRY_S
        self._resend_due = False  # one timer for all failures, or their number would defeat the backoff

    @override
    def idle(self) -> bool:
        return not any(lane.unsettled for lane in self.lanes.values())

    @override
    def describe(self) -> str:
        open_sends = [str(send) for lane in self.lanes.values() for send, _, _ in lane.unsettled]
        return f"{super().describe()}: {open_sends}"

    # ---- making batches

    @override
    def act(self) -> None:
        self._choose_lanes()
        if self.identity is not None and self.lanes:
            for number in range(self.burst):
                self.world.after(number * BURST_INTERVAL_S, self._produce)

    def _produce(self) -> None:
        lanes = list(self.lanes.values())
        chosen = self.chance.sample(lanes, min(len(lanes), self.chance.choice((1, 1, 2, 3))))
        fresh: list[tuple[Lane, Send, bytes]] = []
        for lane in chosen:
            if not lane.full:
                send, batch = self._make(lane)
                fresh.append((lane, send, batch))
        self._send([entry for entry in fresh if not entry[0].must_resend])

    def _choose_lanes(self) -> None:
        if len(self.lanes) < self.lanes_max:
            free = [entry for entry in self.context.partitions() if entry[0] not in self.lanes]
            if free:
                partition, topic = self.chance.choice(free)
                self.lanes[partition] = Lane(partition, topic)

    def _make(self, lane: Lane) -> tuple[Send, bytes]:
        assert self.identity is not None
        values = tuple(self._value() for _ in range(self.chance.choice((1, 1, 1, 2, 3))))
        pid, epoch = self.identity
        time, young = date(self.context, lane.partition, self.chance)
        made = [make(self.context, lane.partition, value, self.chance) for value in values]
        batch = encode_batch(
            [(*one.fields(), time) for one in made],
            producer_id=pid,
            producer_epoch=epoch,
            base_sequence=lane.sequence,
        )
        send = Send(self.name, lane.partition, lane.sequence, values, self.world.now, ordered=True, young=young)
        if self.context.compacted(lane.partition):
            note_keys(send, made)
        lane.sequence += len(values)
        lane.unsettled.append((send, batch, lane.made))
        lane.made += 1
        self.context.history.sends.append(send)
        return send, batch

    def _value(self) -> bytes:
        self._made += 1
        return f"{self.name}.{self._made}".encode()

    # ---- sending

    def _send(self, entries: list[tuple[Lane, Send, bytes]]) -> None:
        if not entries:
            return
        message = Produce(
            ACKS_QUORUM, 1_500, tuple((lane.topic, lane.partition.number, len(batch)) for lane, _, batch in entries)
        )
        payload = b"".join(batch for _, _, batch in entries)
        sent = [(lane, send, lane.unsettled[0][0] is send) for lane, send, _ in entries]
        if self.ask(message, payload, lambda reply, _: self._outcome(sent, reply)):
            for lane, _, _ in sent:
                lane.asked += 1
        else:
            for lane, _, _ in sent:
                lane.must_resend = True

    def _outcome(self, sent: list[tuple[Lane, Send, bool]], reply: WireMessage | None) -> None:
        whole = failure(reply)
        for index, (lane, send, first) in enumerate(sent):
            lane.asked -= 1
            if isinstance(reply, ProduceReply):
                error, offset, _ = reply.results[index]
            else:
                error, offset = whole if whole is not None else -1, Offset(-1)
            if send.status == OK:
                continue
            if error == 0:
                self._settled(lane, send, offset)
            else:
                self._trouble(lane, send, error, first)
        self._catch_up()

    def _settled(self, lane: Lane, send: Send, offset: int) -> None:
        self._retry_s = RETRY_S
        send.status, send.offset, send.ended = OK, offset, self.world.now
        lane.unsettled = [entry for entry in lane.unsettled if entry[0] is not send]

    def _trouble(self, lane: Lane, send: Send, error: int, first: bool) -> None:
        """``first``: no earlier batch was unacknowledged when it was sent. Otherwise it may have overtaken one."""
        lane.must_resend = True
        if error == errors.OUT_OF_ORDER_SEQUENCE and not first:
            return
        self.context.tally.judge("unjustified-refusal")
        if error != -1 and error not in TRANSIENT:
            text = f"{send} was refused with {errors.BY_NUMBER[error].code}"
            self.context.violate("unjustified-refusal", text)

    def _catch_up(self) -> None:
        if not self._resend_due and any(lane.must_resend and not lane.asked for lane in self.lanes.values()):
            self._resend_due = True
            self.world.after(self._retry_s * (0.5 + self.chance.random()), self._resend)

    def _resend(self) -> None:
        self._resend_due = False
        if self.session is None:
            return
        self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)
        for lane in self.lanes.values():
            if lane.must_resend and not lane.asked:
                lane.must_resend = False
                for send, batch, _ in list(lane.unsettled):
                    self._send([(lane, send, batch)])

    # ---- connection

    @override
    def connected(self) -> None:
        if self.identity is None:
            self.ask(InitProducer(), b"", self._introduced)
        self._catch_up()

    def _introduced(self, reply: WireMessage | None, _: bytes) -> None:
        if isinstance(reply, InitProducerReply):
            self.context.history.other_operations += 1
            if self.identity is None:
                self.identity = (reply.producer_id, reply.producer_epoch)
        elif reply is not None:
            self.world.after(RETRY_S, self._introduce)

    def _introduce(self) -> None:
        if self.identity is None and self.session is not None:
            self.ask(InitProducer(), b"", self._introduced)


class PlainProducer(PacedClient):
    """Sends each batch once with a random acknowledgement level. If ``topic`` is set, it writes only to that topic."""

    def __init__(self, context: RunContext, name: str, interval: float, topic: str = "") -> None:
        super().__init__(context, name, interval)
        self.topic = topic
        self._made = 0
        self._open = 0

    @override
    def idle(self) -> bool:
        return self._open == 0

    @override
    def act(self) -> None:
        places = [place for place in self.context.partitions() if self.topic in ("", place[0].topic)]
        if not places or self.session is None:
            return
        partition, topic = self.chance.choice(places)
        self._made += 1
        value = f"{self.name}.{self._made}".encode()
        made = make(self.context, partition, value, self.chance)
        time, young = date(self.context, partition, self.chance)
        batch = encode_batch([(*made.fields(), time)])
        acks = self.chance.choice((ACKS_QUORUM, ACKS_QUORUM, ACKS_LEADER, ACKS_NONE))
        send = Send(self.name, partition, self._made, (value,), self.world.now, ordered=False, young=young)
        if self.context.compacted(partition):
            note_keys(send, [made])
        self.context.history.sends.append(send)
        message = Produce(acks, 1_500, ((topic, partition.number, len(batch)),))
        if acks == ACKS_NONE:
            send.status, send.ended = UNKNOWN, self.world.now
            self.session.request(message, batch)
            return
        self._open += 1
        self.ask(message, batch, lambda reply, _: self._outcome(send, acks, reply))

    def _outcome(self, send: Send, acks: int, reply: WireMessage | None) -> None:
        self._open -= 1
        send.ended = self.world.now
        send.status = UNKNOWN
        if isinstance(reply, ProduceReply):
            error, offset, _ = reply.results[0]
            if error == 0 and acks == ACKS_QUORUM:
                send.status, send.offset = OK, offset
            elif error in REFUSED:
                send.status = FAILED
