"""Turns partition queues into produce requests: routing, retries, ordering and idempotence.

How order is preserved and duplicates are avoided:

1. A batch gets its sequence number when it is first sent, and keeps it through every retry.
2. All in-flight batches of a queue go through one node, whose connection preserves their order. When the preferred node
   changes, the queue waits for the outstanding responses before it switches.
3. After a batch is lost or gets a retryable error, nothing new is sent. Once every attempt of the queue is answered or
   lost, all its in-flight batches are resent in order. The state machine drops the duplicates.
4. A batch whose outcome is still unknown at its deadline fails for its publisher, but stays in flight. Dropping it
   would leave a sequence break that blocks later batches, and renumbering those could store them twice.
5. A batch that is rejected permanently, or until its deadline, does leave such a break.
   Earlier batches are answered first. Later batches cannot have been stored, so they are resent with the producer's
   next epoch, which fences delayed requests of the old one. But if the rejected batch had an attempt with an unknown
   outcome, later batches that also had one fail as unknown.
6. After a node has refused a batch as overloaded, the queue sends one batch at a time for a while.
7. ``spooling`` adds rules for topics that accept messages without a quorum.
8. The queues of a deleted topic are dropped once they are empty. If that topic returns, its new queues count from 0,
   so they get another producer id.
9. An idle queue may be lent to another thread, and is recalled before it is used again (``tickets``).
10. The batches of a bulk publish time out only once their queue has made no progress for the timeout.
"""

from collections.abc import Callable
from functools import cache, partial
from math import inf

from corgi.base.errors import DISK_FULL, TOPIC_FULL, CorgiError, write_error
from corgi.base.ids import NodeId, TopicId
from corgi.base.support.backoff import Backoff
from corgi.client.core.batch import (
    EPOCH_MAX,
    SEQUENCE_MAX,
    UNKNOWN_OFFSET,
    GroupQueue,
    Identity,
    OutgoingBatch,
    PartitionQueue,
    ProduceRequest,
)
from corgi.client.core.congestion import PATIENCE_S, REQUEST_BYTES, grace_s
from corgi.client.core.delivery_results import OUTCOME_UNKNOWN, DeliveryResults, SenderCounters
from corgi.client.core.hedge import ResponseTimes
from corgi.client.core.links import Answer, Chance, Clock, Link
from corgi.client.core.options import ACKS, QUORUM, ClientOptions
from corgi.client.core.pace import Pace
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute
from corgi.client.core.spooling import Spooling, SpoolQueue
from corgi.client.core.tickets import DirectAttempt, Ticket
from corgi.wire.messages import Ping, Produce, ProduceReply
from corgi.wire.spool_messages import Spool, SpoolReply

HEDGE_CHECK_S = 0.025  # interval between checks for late requests
SCAN_S = 0.25  # precision of batch deadlines
REQUEST_BATCHES = 256  # per request; a node accepts 512
NODE_TIMEOUT_MS = 5_000  # after this, a node other than the leader gives a request up, and the client tries the next
LEADER_TIMEOUT_MS = int(PATIENCE_S * 1000)  # a second copy would only queue behind the first
DIRECT_PATIENCE_S = 2.0  # after this, a batch that took a direct line is sent through the node's link
PROBE_SHARE = 0.5  # of the hedging timeout, after which a silent leader is pinged


class Sender:
    """Owns the partition queues. Calls ``need_identity`` for a producer id; see ``DeliveryResults`` for the rest.

    ``on_idle`` is called for a queue that wants a ticket, when it can be lent.
    """

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        removed: Callable[[OutgoingBatch], None],
        need_identity: Callable[[], None],
        doubt_topic: Callable[[str], None],
        on_idle: Callable[[PartitionQueue], None],
        counters: SenderCounters | None = None,
    ) -> None:
        self.counters = counters or SenderCounters()
        self.identity: Identity | None = None
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._results = DeliveryResults(routing, self.counters, removed, self.offer, doubt_topic)
        self._need_identity = need_identity
        self._on_idle = on_idle
        self._lent: dict[PartitionQueue, None] = {}
        self._queues: dict[tuple[int, int, int], PartitionQueue] = {}
        self._deleted: dict[PartitionQueue, None] = {}  # queues of deleted topics
        self._dropped_topic = -1  # no dropped queue of a later topic has used ``identity``
        self._groups: dict[tuple[int, int], GroupQueue] = {}
        self._dirty: dict[GroupQueue, None] = {}
        self._out: dict[ProduceRequest, None] = {}  # oldest first
        self._times = ResponseTimes(options.hedge_s)
        self._pace = Pace(options.requests_in_flight)
        self._spooling = Spooling(routing)
        self._scan_at = 0.0
        self._checked_at = 0.0
        self._probed_at: dict[NodeId, float] = {}
        self._throttled_at: dict[NodeId, float] = {}

    # Producer calls

    def queue(self, route: TopicRoute, partition: int, acks: int) -> PartitionQueue:
        """Return the queue for a partition of a known topic."""
        key = (route.topic, partition, acks)
        queue = self._queues.get(key)
        self._routing.add_writer(route.topic, self)
        if queue is None:
            if route.topic <= self._dropped_topic:
                self.identity, self._dropped_topic = None, -1
            number = route.groups[partition]
            group = self._groups.setdefault((number, acks), GroupQueue(number, acks))
            backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
            queue = PartitionQueue(route.topic, route.name, partition, acks, group, backoff)
            self._queues[key] = queue
        self._deleted.pop(queue, None)
        return queue

    def offer(self, queue: PartitionQueue) -> None:
        """Mark a queue as having data. It is sent at the next flush if its group's window allows."""
        if queue.ticket is not None:
            self.recall(queue)
        if not self._results.active:
            self._scan_at = self._clock.now() + SCAN_S
        self._results.active[queue] = None
        queue.group.ready[queue] = None
        self._dirty[queue.group] = None

    def full_topics(self) -> dict[str, CorgiError | None]:
        """Return the topics whose batches wait because the topic or its disks are full, each with its latest error."""
        return {queue.topic_name: queue.last_error for queue in self._results.full}

    def unfinished(self) -> list[OutgoingBatch]:
        """Return all batches whose outcome is pending, including those that other threads are sending."""
        self._recall_all()
        return [batch for queue in self._results.active for batch in queue.unfinished() if not batch.done]

    def unanswered_bytes(self, node: NodeId) -> int:
        """Return the size of the requests whose responses are awaited from a node."""
        requests = [sending for sending in self._out if sending.node == node]
        sizes = [len(batch.encoded) for sending in requests for batch in sending.batches]
        return sum(sizes) + len(requests) * REQUEST_BYTES

    def expects_refusal(self, batch: OutgoingBatch) -> bool:
        """See ``DeliveryResults.expects_refusal``."""
        return self._results.expects_refusal(batch)

    def withdraw(self, batch: OutgoingBatch, index: int, error: CorgiError) -> None:
        """See ``DeliveryResults.withdraw``."""
        self._results.withdraw(batch, index, error)

    # Tickets

    def lend(self, queue: PartitionQueue, line: object, node: NodeId) -> None:
        """Issue a ticket for a queue that ``on_idle`` has reported."""
        identity = queue.identity
        queue.ticket = Ticket(line, node, identity.producer_id, identity.epoch, queue.next_sequence)
        self._lent[queue] = None

    def recall(self, queue: PartitionQueue) -> None:
        """End a queue's ticket, and adopt the attempt that its holder may be sending."""
        ticket, queue.ticket = queue.ticket, None
        assert ticket is not None
        del self._lent[queue]
        attempt = ticket.recall()
        if attempt is None:
            return
        queue.next_sequence = attempt.sequence + 1
        if not attempt.is_stored:
            self._adopt(queue, attempt, NodeId(ticket.node))

    def _recall_all(self) -> None:
        for queue in list(self._lent):
            self.recall(queue)

    def _adopt(self, queue: PartitionQueue, attempt: DirectAttempt, node: NodeId) -> None:
        batch = attempt.batch = OutgoingBatch.in_flight(queue, attempt)
        queue.in_flight.append(batch)
        queue.via = NO_NODE  # later batches wait, since another connection could overtake it
        self.offer(queue)
        group = queue.group
        sending = ProduceRequest(group, node, [batch], attempt.sent_at, self._routing.term(group.group))
        sending.patient = sending.direct = True
        self._out[sending] = None
        group.requests += 1
        attempt.on_answer = lambda answer: self._answered(sending, answer, memoryview(b""))

    def _offer_ticket(self, queue: PartitionQueue, now: float) -> None:
        is_plain = not (queue.renew or queue.has_spooled or queue.spooling) and now >= queue.throttled_until
        if is_plain and queue.ticket is None and queue not in self._results.active and queue not in self._deleted:
            self._on_idle(queue)

    # Events

    def identity_known(self, identity: Identity) -> None:
        self.identity = identity
        self.unblock()

    def throttled(self, link: Link) -> None:
        """Note that a node has paused its reading, because the user is over its quota."""
        self.counters.throttled += 1
        self._throttled_at |= {node: self._clock.now() for node, one in self._routing.links.items() if one is link}

    def forget_topic(self, topic: TopicId) -> None:
        """Have ``advance`` drop a topic's queues. Until the producer has heard of this too, it may still fill them."""
        self._deleted |= {queue: None for queue in self._queues.values() if queue.topic == topic}
        for queue in [queue for queue in self._lent if queue.topic == topic]:
            self.recall(queue)

    def _is_topic_full(self, queue: PartitionQueue) -> bool:
        """Return whether the topic refuses the queue's batches. A spool may take them only if disks do."""
        error = queue.last_error
        return queue in self._results.full and (error is None or error.kind.number != DISK_FULL)

    def _drop_empty_queues(self) -> None:
        for queue in [queue for queue in self._deleted if not queue]:
            del self._deleted[queue], self._queues[queue.topic, queue.partition, queue.acks]
            self._spooling.remove(queue)
            self._dropped_topic = max(self._dropped_topic, queue.topic)

    def unblock(self) -> None:
        """Retry sending after a change that may unblock batches: a new link, a new leader or a drained socket."""
        for group in (*self._groups.values(), *self._spooling.groups.values()):
            if group.ready:
                self._dirty[group] = None

    def advance(self, now: float) -> None:
        """Run due timers: retries, hedges and batch deadlines."""
        self._results.advance(now)
        self._dirty |= self._pace.due(now)
        if self._deleted:
            self._drop_empty_queues()
        if self._out and next(iter(self._out)).sent_at + PROBE_SHARE * self._options.hedge_s <= now:
            self._hedge_late_requests(now)
        if self._results.active and now >= self._scan_at:
            self._scan_at = now + SCAN_S
            for queue in list(self._results.active):
                self._note_progress(queue)
                self._results.expire(queue, now)
            self._leave_hanging_spools(now)
            may_stall = [queue for queue in self._results.active if queue.spooling or not self._is_topic_full(queue)]
            for queue in self._spooling.switch_stalled(may_stall, self._queues.values(), now):
                self._results.resolve(queue, now)

    def next_deadline(self) -> float | None:
        waits = (self._results.next_deadline(), self._pace.next_deadline())
        deadlines = [due for due in waits if due is not None]
        if self._results.active:
            deadlines.append(self._scan_at)
        if self._out:
            probe_at = next(iter(self._out)).sent_at + PROBE_SHARE * self._options.hedge_s
            deadlines.append(max(probe_at, self._checked_at + HEDGE_CHECK_S))
        return min(deadlines, default=None)

    def close(self, reason: CorgiError | None = None) -> None:
        """Fail and drop all batches, with ``reason`` unless the client is being closed."""
        self._recall_all()
        for queue in list(self._results.active):
            for batch in queue.unfinished():
                if reason is not None:
                    error = reason.copy()
                elif batch.attempt:
                    error = CorgiError("outcome-unknown", "the client was closed before the response arrived")
                else:
                    error = CorgiError("closed", "the client was closed before this was sent")
                self._results.end(batch, write_error(error, in_doubt=batch.in_doubt))
        self.forget()

    def forget(self) -> None:
        """Drop all queued work and in-flight requests."""
        self._results.active.clear()
        self._out.clear()
        self._dirty.clear()
        self._pace.forget()

    # Sending

    def gathers(self, now: float) -> bool:
        """Return whether the ``flush`` at the end of this loop iteration should be left to the next one."""
        return bool(self._dirty) and self._pace.gathers(self._dirty, now, in_flight=bool(self._out))

    def flush(self, now: float) -> None:
        """Send as much as the windows allow."""
        while self._dirty:
            group, _ = self._dirty.popitem()
            self._flush_group(group, now)

    def _flush_group(self, group: GroupQueue, now: float) -> None:
        routing = self._routing
        while group.ready and self._pace.allows(group, routing.preferred(group.group), now, len(self._out)):
            node = self._spooling.node_for(group) if type(group) is SpoolQueue else self._node_for(group)
            if node == NO_NODE:
                return
            link = routing.links[node]
            if link.buffered() > self._options.link_bytes:
                return
            batches = self._take(group, node, now)
            if not batches:
                return
            self._send(group, node, link, batches, now)
            self._pace.sent(now)

    def _node_for(self, group: GroupQueue) -> NodeId:
        """Return the preferred node or, if it has just refused, each of the others in turn."""
        node = self._routing.preferred(group.group)
        if node in group.refused_by:
            node = self._routing.other_than(group.group, group.refused_by)
            if node in group.refused_by:
                group.refused_by.clear()
        return node

    def _take(self, group: GroupQueue, node: NodeId, now: float) -> list[OutgoingBatch]:
        """Return the batches for the next request. Queues that are empty or blocked are removed from ``ready``."""
        batches: list[OutgoingBatch] = []
        room = self._options.request_bytes
        for queue in list(group.ready):
            if queue.retry_at > now:
                continue
            del group.ready[queue]
            taken = self._take_from(queue, node, room, now)
            batches += taken
            room -= sum([len(batch.encoded) for batch in taken])
            if taken and queue.waiting:
                group.ready[queue] = None
            if room <= 0 or len(batches) >= REQUEST_BATCHES:
                break
        return batches

    def _take_from(self, queue: PartitionQueue, node: NodeId, room: int, now: float) -> list[OutgoingBatch]:
        """Return the batches that this queue may send now, or none if it must wait for a response."""
        taken: list[OutgoingBatch] = []
        in_flight_max = 1 if now < queue.throttled_until else self._options.batches_in_flight
        if queue.stale or queue.renew:
            if not queue.is_answered:
                return taken
            taken += [batch for batch in queue.in_flight if not batch.awaits_identity]
            if queue.renew and not taken:
                if not self._renew(queue):
                    return taken
                taken += queue.in_flight
            queue.stale = len(taken) > in_flight_max and not queue.renew
            if queue.stale:
                del taken[in_flight_max:]
            self.counters.resent += len(taken)
        elif queue.in_flight and (queue.via != node or queue.spooling):
            return taken
        queue.via = node
        room -= sum([len(batch.encoded) for batch in taken])
        while not queue.renew and room > 0 and len(queue.in_flight) < in_flight_max:
            batch = self._next_batch(queue)
            if batch is None:
                break
            batch.sent_at = now
            queue.in_flight.append(batch)
            taken.append(batch)
            room -= len(batch.encoded)
        for batch in taken:
            batch.attempt += 1
            batch.live = True
        return taken

    def _next_batch(self, queue: PartitionQueue) -> OutgoingBatch | None:
        """Take the next unsent batch, assign its sequence number and encode it."""
        batch = queue.sealed[0] if queue.sealed else queue.filling
        if batch is None:
            return None
        count = batch.builder.count
        if queue.safe and queue.next_sequence + count > SEQUENCE_MAX:
            queue.renew = True
            if queue.in_flight or not self._renew(queue):
                return None
        batch.encode(queue.identity, queue.next_sequence if queue.safe else -1)
        if queue.sealed:
            queue.sealed.popleft()
        else:
            queue.filling = None
        queue.next_sequence += batch.record_count
        return batch

    def _renew(self, queue: PartitionQueue) -> bool:
        """Give the queue a new producer identity. All of its attempts must have been answered.

        Normally this bumps the epoch (KIP-360), so that the partition rejects delayed requests of the old epoch.
        """
        before = queue.identity
        identity = Identity(before.producer_id, before.epoch + 1)
        if not 0 < identity.epoch <= EPOCH_MAX or queue.has_spooled:
            if self.identity is None or self.identity.producer_id == before.producer_id:
                queue.group.ready[queue] = None
                self._need_identity()
                return False
            identity = self.identity
        queue.identity = identity
        queue.renew = False
        queue.next_sequence = 0
        for batch in queue.in_flight:
            batch.awaits_identity = False
            batch.encode(identity, queue.next_sequence)
            queue.next_sequence += batch.record_count
        return True

    def _send(self, group: GroupQueue, node: NodeId, link: Link, batches: list[OutgoingBatch], now: float) -> None:
        payload = [batch.encoded for batch in batches]
        entries = tuple([(batch.queue.topic, batch.partition, len(batch.encoded)) for batch in batches])
        patient = group.acks == QUORUM and self._routing.is_worth_waiting_for(node, group.group)
        produce = Produce(group.acks, LEADER_TIMEOUT_MS if patient else NODE_TIMEOUT_MS, entries, placed=True)
        self.counters.requests += 1
        self.counters.batches += len(batches)
        self.counters.bytes += sum(map(len, payload))
        if group.acks == ACKS["none"]:
            link.send_oneway(produce, payload)
            for batch in batches:
                batch.queue.stored_at = group.stored_at = now
                self._results.succeed(batch, UNKNOWN_OFFSET, -1)
                self._results.resolve(batch.queue, now)
            return
        sending = ProduceRequest(group, node, batches, now, self._routing.term(group.group))
        sending.patient = patient
        self._out[sending] = None
        group.requests += 1
        group.sent_at = now
        link.request(
            Spool(entries, placed=True) if type(group) is SpoolQueue else produce,
            payload,
            partial(self._answered, sending),
        )

    # Responses

    def _answered(self, sending: ProduceRequest, answer: Answer, _: memoryview) -> None:
        now = self._clock.now()
        if not sending.abandoned:
            if self._out.pop(sending, self) is self:
                return  # the client was closed
            sending.group.requests -= 1
            self._dirty[sending.group] = None
        results, message = self._read(sending, answer, now)
        if results[0][0] != OUTCOME_UNKNOWN:
            self._routing.suspected.pop(sending.node, None)
        full = [sending.batches[i] for i in answer.full] if isinstance(answer, ProduceReply) and answer.full else ()
        for batch, attempt, (number, base_offset, timestamp_ms) in zip(
            sending.batches, sending.attempts, results, strict=True
        ):
            if batch.gone:
                continue
            if number == 0:
                if batch.sent_at >= batch.queue.answer_times.noted_at:
                    batch.queue.answer_times.note(batch.sent_at, now)
                batch.queue.stored_at = batch.queue.group.stored_at = now
                self._results.succeed(batch, base_offset, timestamp_ms)
            elif attempt == batch.attempt:
                text = _own_message(answer, sending, batch) or message
                cause = TOPIC_FULL if batch in full else number
                self._results.failed(batch, sending.node, cause, text, full=cause in (TOPIC_FULL, DISK_FULL))
        if type(sending.group) is SpoolQueue:
            draining = isinstance(answer, SpoolReply) and answer.draining
            self._spooling.answered(sending.group, sending, results, now, draining=draining)
        for queue in {batch.queue: None for batch in sending.batches}:
            self._results.resolve(queue, now)
            if queue.wants_ticket and not results[0][0]:
                self._offer_ticket(queue, now)

    def _read(
        self, sending: ProduceRequest, answer: Answer, now: float
    ) -> tuple[tuple[tuple[int, int, int], ...], str]:
        """Return (error number, offset, timestamp) for each batch, and the error message."""
        if isinstance(answer, ProduceReply) and len(answer.results) == len(sending.batches):
            if not sending.abandoned:
                self._times.note(now - sending.sent_at)
            self._pace.answered(sending.node, now - sending.sent_at)
            return answer.results, answer.message
        if isinstance(answer, SpoolReply) and len(answer.results) == len(sending.batches):
            for batch, (number, offset, _) in zip(sending.batches, answer.results, strict=True):
                if not number and offset < 0 and not batch.done:
                    batch.spooled_on = sending.node
            return answer.results, answer.message
        error = (
            answer if isinstance(answer, CorgiError) else CorgiError("timeout", "the node sent an unexpected response")
        )
        return ((error.kind.number, UNKNOWN_OFFSET, -1),) * len(sending.batches), error.message

    # Timers

    def _note_progress(self, queue: PartitionQueue) -> None:
        """Extend the time of the patient batches. Unless a queue fails, waiting for its turn or a quota is progress."""
        progress_at = queue.stored_at
        if not queue.is_failing:
            throttled_at = self._throttled_at.get(self._routing.preferred(queue.group.group), -inf)
            progress_at = max(progress_at, queue.group.stored_at, throttled_at)
        queue.patient_until = max(queue.patient_until, progress_at + self._options.publish_timeout_s)

    def _hedge_late_requests(self, now: float) -> None:
        """Hedge requests to a node that has been silent for unusually long or is no longer the preferred node.

        If that node was itself a fallback after a refusal, the next one is tried: it may be partitioned and answer only
        pings. All requests that should leave the node are hedged together, because the timeout doubles with each hedge
        and any left over would wait that much longer.

        The adaptive timeout can be seconds long after an outage that delayed answers without silencing the node.
        If the cluster has replaced the node as leader, the minimum timeout applies instead.
        """
        self._checked_at = now
        silent: set[NodeId] = set()
        left: set[NodeId] = set()
        self._hedge([one for one in self._out if one.direct and now - one.sent_at >= DIRECT_PATIENCE_S], now)
        grace = cache(self._grace_s)
        for sending in self._out:
            if now - sending.sent_at < PROBE_SHARE * self._options.hedge_s:
                break
            if sending.group.acks != QUORUM or type(sending.group) is SpoolQueue:
                continue  # not idempotent, or hedging would reorder the spool
            if self._is_silent(sending, now, grace):
                silent.add(sending.node)
            elif now - sending.sent_at >= self._patience_s(sending) and self._misplaced(sending, now):
                left.add(sending.node)
        late = [
            sending
            for sending in self._out
            if sending.group.acks == QUORUM
            and type(sending.group) is not SpoolQueue
            and (sending.node in silent or (sending.node in left and self._misplaced(sending, now)))
        ]
        if late:
            for sending in late:
                if sending.node in left and sending.group.refused_by:
                    sending.group.refused_by.add(sending.node)
            self._times.timed_out()
            self._routing.suspected |= dict.fromkeys(silent, now)
            self._hedge(late, now)

    def _is_silent(self, sending: ProduceRequest, now: float, grace: Callable[[NodeId], float]) -> bool:
        """Return whether a request's node seems dead. A leader is pinged first, because it may be merely slow."""
        routing, node = self._routing, sending.node
        link = routing.links.get(node)
        if link is None or len(routing.links) == 1:  # a second copy would take the same connection
            return False
        silent_s = now - max(sending.sent_at, link.heard_at())
        if routing.replaced(sending.group.group, node, sending.term):
            return silent_s >= self._options.hedge_s
        patience_s = self._patience_s(sending)
        if not routing.leads(node, sending.group.group):
            return silent_s >= patience_s
        if silent_s < PROBE_SHARE * patience_s:
            return False
        sending.probed = True
        if self._probed_at.get(node, -inf) <= link.heard_at():
            self._probed_at[node] = now
            link.request(Ping(), (), lambda *_: None)
        pong_s = max(PROBE_SHARE * patience_s, 2 * routing.answered_s.get(node, 0.0))
        overdue_s = min(now - self._probed_at[node] - pong_s, silent_s - patience_s)
        return overdue_s >= 0 and overdue_s >= grace(node)

    def _patience_s(self, sending: ProduceRequest) -> float:
        """Return the hedging timeout. After slow responses, a leader's own long timeout must not delay a failover."""
        if sending.probed and self._routing.replaced(sending.group.group, sending.node, sending.term):
            return self._options.hedge_s  # its pongs were no sign of progress
        patience_s = self._times.patience_s
        return min(patience_s, max(NODE_TIMEOUT_MS / 1000, self._options.hedge_s)) if sending.patient else patience_s

    def _grace_s(self, node: NodeId) -> float:
        """Return the grace period. A proxy can hide a broken path, so half of a publish's time is for other nodes."""
        if node not in self._routing.links:
            return 0.0
        return min(grace_s(self._routing, node, self.unanswered_bytes(node)), self._options.publish_timeout_s / 2)

    def _leave_hanging_spools(self, now: float) -> None:
        grace = cache(self._grace_s)
        late = [sending for sending in self._out if self._spooling.is_overdue(sending, now, grace)]
        for sending in late:
            sending.group.refused_by.add(sending.node)
        self._hedge(late, now)

    def _misplaced(self, sending: ProduceRequest, now: float) -> bool:
        """Return whether another node is preferred, or a former leader has had the time that any other node gets."""
        routing, group = self._routing, sending.group.group
        is_deposed = sending.patient and not routing.is_worth_waiting_for(sending.node, group)
        if is_deposed and now - sending.sent_at >= NODE_TIMEOUT_MS / 1000:
            return True
        return routing.preferred(group) != sending.node

    def _hedge(self, late: list[ProduceRequest], now: float) -> None:
        """Resend the batches of these requests to another node. The first successful response wins."""
        self.counters.hedges += len(late)
        touched: dict[PartitionQueue, None] = {}
        for sending in late:
            del self._out[sending]
            sending.abandoned = True
            sending.group.requests -= 1
            self._dirty[sending.group] = None
            for batch, attempt in zip(sending.batches, sending.attempts, strict=True):
                if not batch.gone and attempt == batch.attempt:
                    batch.live = False
                    batch.unknown = True
                    batch.queue.stale = True
                    touched[batch.queue] = None
        for queue in touched:
            self._results.resolve(queue, now)


def _own_message(answer: Answer, sending: ProduceRequest, batch: OutgoingBatch) -> str:
    """Return the error text of a rejected batch, if it differs from that of the request's first rejection."""
    details = answer.details if isinstance(answer, ProduceReply) else ()
    return dict(details).get(sending.batches.index(batch), "") if details else ""
