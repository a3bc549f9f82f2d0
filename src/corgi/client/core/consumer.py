"""Keeps each subscription's streams attached to a live node, preferably the partition's leader."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId
from corgi.base.support.backoff import Backoff
from corgi.client.core.links import Answer, Chance, Clock, Link
from corgi.client.core.names import name_error
from corgi.client.core.options import LIMIT_WAIT_S, ClientOptions
from corgi.client.core.requests import PendingRequest, RequestTracker
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute
from corgi.client.core.subscriber import Start, Stream, StreamState, Subscription
from corgi.wire.messages import (
    Credit,
    Deliver,
    ListOffsets,
    ListOffsetsReply,
    Subscribe,
    SubscribeReply,
    SubscriptionEnded,
    Unsubscribe,
    WireMessage,
)

START, END = -2, -1  # special timestamps of ListOffsets
GRANTS_MAX = 500  # per Credit message
OFFSETS_AT_ONCE = 500  # partitions per ListOffsets request
LIMIT_RETRY_S = 1.0  # retry interval when a connection is at its subscription limit
_FROM_THE_START = Start("earliest")


class Consumer:
    """Calls ``need_topic`` when a topic's metadata is missing, and ``wake`` to request a flush."""

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        requests: RequestTracker,
        need_topic: Callable[[str], None],
        wake: Callable[[], None],
    ) -> None:
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._requests = requests
        self._need_topic = need_topic
        self._wake = wake
        self._subscriptions: dict[Subscription, None] = {}
        self._attachments: dict[int, Stream] = {}
        self._detached: dict[Stream, None] = {}
        self._owing: dict[Stream, None] = {}
        self._last_id = 0
        self._refusal: CorgiError | None = None  # set once the client is closed or has failed

    # User calls

    @property
    def subscribed(self) -> bool:
        return bool(self._subscriptions)

    def subscribe(
        self,
        topic: str,
        notify: Callable[[], None],
        *,
        start: Start | dict[int, Start],
        partitions: tuple[int, ...] | None = None,
        prefetch_bytes: int = 0,
        labels: tuple[str, str] = ("", ""),
        committed: bool = True,
    ) -> Subscription:
        """Start a subscription. ``notify`` is called when batches can be taken from it."""
        subscription = Subscription(
            topic,
            partitions,
            start,
            prefetch_bytes or self._options.prefetch_bytes,
            notify,
            self._on_detached,
            self._on_owing,
            labels,
            committed,
        )
        if self._refusal is not None:
            subscription.fail(self._refusal.copy())
            return subscription
        if (error := name_error(topic)) is not None:
            subscription.fail(error)
            return subscription
        self._subscriptions[subscription] = None
        if topic in self._routing.topics:
            self._populate(subscription, self._routing.topics[topic])
        else:
            self._need_topic(topic)
        self._wake()
        return subscription

    def unsubscribe(self, subscription: Subscription) -> None:
        """End a subscription and stop its pushes."""
        if subscription.closed:
            return
        subscription.close()
        self._subscriptions.pop(subscription, None)
        for stream in subscription.streams.values():
            self._leave(stream)
            self._end(stream)
        self._wake()

    # Events

    def topic_known(self, name: str) -> None:
        for subscription in self._subscriptions:
            if subscription.topic == name:
                self._populate(subscription, self._routing.topics[name])

    def waits_for(self, name: str) -> bool:
        """Return whether a subscription needs this topic's metadata."""
        return any(subscription.topic == name for subscription in self._subscriptions)

    def topic_failed(self, name: str, error: CorgiError) -> None:
        for subscription in self._subscriptions:
            if subscription.topic == name:
                subscription.fail(error)

    def link_lost(self, node: NodeId) -> None:
        for stream in [stream for stream in self._attachments.values() if stream.node == node]:
            stream.detach()

    def leaders_changed(self, groups: set[int]) -> None:
        """Move streams to the new leaders, which apply new batches first."""
        for stream in list(self._attachments.values()):
            if stream.group in groups and stream.node != self._routing.preferred(stream.group):
                self._leave(stream)

    def pushed(self, message: WireMessage, payload: memoryview) -> None:
        """Handle Deliver or SubscriptionEnded. Raises "malformed-frame" for an inconsistent push."""
        if isinstance(message, Deliver):
            stream = self._attachments.get(message.subscription)
            if stream is not None:
                stream.subscription.filter = message.filter
                stream.subscription.deliver(stream, payload, message.lengths, message.end, message.start)
                if message.passed > stream.position:
                    stream.subscription.pass_hidden(stream, message.start, message.passed)
        elif isinstance(message, SubscriptionEnded):
            stream = self._attachments.get(message.subscription)
            if stream is not None:
                self._refused(stream, error_from_number(message.error, message.message))

    def flush(self, now: float) -> None:
        """Attach detached streams, and grant credit for consumed bytes."""
        if self._detached:
            for stream in [stream for stream in self._detached if stream.retry_at <= now]:
                self._attach(stream)
        if self._owing:
            self._grant()

    def next_deadline(self, flushed_at: float) -> float | None:
        """Return the next retry. Retries that the last flush left wait for a link, and need no timer."""
        return min([stream.retry_at for stream in self._detached if stream.retry_at > flushed_at], default=None)

    def close(self, error: CorgiError) -> None:
        """Fail all current and future subscriptions with ``error``."""
        self._refusal = error
        self.fail_all(error)

    def fail_all(self, error: CorgiError) -> None:
        """Fail the current subscriptions with ``error``."""
        for subscription in list(self._subscriptions):
            subscription.fail(error.copy())

    # Streams

    def _populate(self, subscription: Subscription, route: TopicRoute) -> None:
        """Create the missing streams. Partitions added to the topic later are read from their beginning."""
        first = not subscription.streams
        wanted = range(route.partitions) if subscription.wanted is None else subscription.wanted
        if first and (refusal := _refusal(route, wanted, subscription.start)):
            subscription.fail(refusal)
            return
        for partition in wanted:
            if partition in subscription.streams:
                continue
            start = subscription.start_of(partition) if first else _FROM_THE_START
            backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
            stream = Stream(subscription, route.topic, partition, route.groups[partition], start, backoff)
            subscription.streams[partition] = stream
            subscription.unattached += 1
            if stream.state is StreamState.DETACHED:
                self._on_detached(stream)
        if first:
            self._look_up(subscription.streams.values())

    def _look_up(self, streams: Iterable[Stream]) -> None:
        """Resolve the start offsets of streams that have none yet, batching the requests by Paxos group."""
        by_group: dict[int, list[Stream]] = {}
        for stream in streams:
            if stream.state is StreamState.UNPLACED:
                by_group.setdefault(stream.group, []).append(stream)
        for group, found in by_group.items():
            for at in range(0, len(found), OFFSETS_AT_ONCE):
                some = found[at : at + OFFSETS_AT_ONCE]
                question = ListOffsets(tuple([(one.topic, one.partition, _question(one.start)) for one in some]))
                self._requests.ask(
                    question, partial(self._looked_up, some), group=group, judge=partial(_offsets_error, len(some))
                )

    def _looked_up(self, streams: list[Stream], ask: PendingRequest, answer: Answer, _: memoryview) -> None:
        if isinstance(answer, CorgiError) and answer.retryable:
            self._look_up(streams)
            return
        if not isinstance(answer, ListOffsetsReply):
            streams[0].subscription.fail(answer if isinstance(answer, CorgiError) else CorgiError("malformed-frame"))
            return
        for stream, (number, offset, _found_ms) in zip(streams, answer.partitions, strict=True):
            if stream.state is not StreamState.UNPLACED:
                continue
            if number:
                stream.subscription.fail(error_from_number(number))
                return
            stream.place(offset)
            self._on_detached(stream)

    def _attach(self, stream: Stream) -> None:
        node = self._routing.preferred(stream.group)
        if stream.avoid != NO_NODE:
            node = self._routing.other_than(stream.group, (stream.avoid,))
        link = self._routing.links.get(node)
        if link is None:
            return  # retried when a link comes up
        del self._detached[stream]
        self._last_id += 1
        stream.id = self._last_id
        stream.node = node
        stream.state = StreamState.ATTACHING
        stream.owed = 0
        stream.subscription.attachments += 1
        self._attachments[stream.id] = stream
        owner = stream.subscription
        stream.window = owner.window(self._routing.downlink.ahead_bytes(self._clock.now()))
        credit = max(1, stream.window - stream.buffered_bytes)
        link.request(
            Subscribe(
                stream.id, stream.topic, stream.partition, stream.position, credit, *owner.labels, owner.committed
            ),
            (),
            partial(self._attached, stream, stream.id),
        )

    def _attached(self, stream: Stream, attachment: int, answer: Answer, _: memoryview) -> None:
        if stream.id != attachment or self._attachments.get(attachment) is not stream:
            return
        if isinstance(answer, SubscribeReply) and not answer.error:
            stream.state = StreamState.ATTACHED
            stream.avoid = NO_NODE
            stream.full_at = -1.0
            stream.end = answer.end
            stream.backoff.reset()
            stream.subscription.on_attached(stream)
        elif isinstance(answer, SubscribeReply):
            error = error_from_number(answer.error, answer.message)
            lags = self._routing.lags(answer.error, stream.subscription.topic, stream.topic, stream.partition)
            if lags:
                self._need_topic(stream.subscription.topic)  # fails the subscription if the topic was deleted
            self._refused(stream, error, lags=lags)
        else:
            error = answer if isinstance(answer, CorgiError) else CorgiError("timeout")
            self._refused(stream, error)

    def _look_up_start(self, stream: Stream) -> None:
        """Look up the start again, because it is no longer stored. "earliest" first tries 0, which saves a request."""
        self._attachments.pop(stream.id, None)
        self._owing.pop(stream, None)
        stream.state = StreamState.UNPLACED
        self._look_up((stream,))

    def _refused(self, stream: Stream, error: CorgiError, *, lags: bool = False) -> None:
        """Handle a node rejecting or ending a stream: retry, or fail the subscription."""
        if error.code == "offset-out-of-range" and stream.start.kind in ("earliest", "time") and not stream.received:
            self._look_up_start(stream)
            return
        node = stream.node
        full = error.code == "too-many-subscriptions"
        again = lags or error.retryable or error.code in ("outcome-unknown", "closed")
        if again and not (full and self._should_give_up(stream)):
            stream.detach(node)
            stream.retry_at = self._clock.now() + (LIMIT_RETRY_S if full else stream.backoff.next())
            return
        self._end(stream)
        stream.subscription.fail(error)

    def _should_give_up(self, stream: Stream) -> bool:
        """Return whether to stop retrying at the subscription limit: it has lasted too long, or the subscription
        failed.
        """
        now = self._clock.now()
        if stream.full_at < 0:
            stream.full_at = now
        return now - stream.full_at >= LIMIT_WAIT_S or stream.subscription.error is not None

    def _leave(self, stream: Stream) -> None:
        """Unsubscribe the stream from its node and detach it."""
        link = self._routing.links.get(stream.node)
        if link is not None and stream.id in self._attachments:
            link.request(Unsubscribe(stream.id), (), _ignore)
        stream.detach()

    def _on_detached(self, stream: Stream) -> None:
        self._attachments.pop(stream.id, None)
        self._owing.pop(stream, None)
        self._detached[stream] = None
        self._wake()

    def _on_owing(self, stream: Stream) -> None:
        if stream.state is StreamState.ATTACHED or stream.state is StreamState.ATTACHING:
            self._owing[stream] = None
            self._wake()

    def _end(self, stream: Stream) -> None:
        self._attachments.pop(stream.id, None)
        self._owing.pop(stream, None)
        self._detached.pop(stream, None)
        stream.state = StreamState.ENDED

    def _grant(self) -> None:
        """Send one Credit message per link, covering all of its streams that have consumed enough."""
        grants: dict[Link, list[tuple[int, int]]] = {}
        ahead_bytes = self._routing.downlink.ahead_bytes(self._clock.now())
        for stream in self._owing:
            window = stream.subscription.window(ahead_bytes)
            grant, stream.window = stream.owed + window - stream.window, window
            link = self._routing.links.get(stream.node)
            if link is not None and grant > 0:
                grants.setdefault(link, []).append((stream.id, grant))
            stream.owed = min(grant, 0)
        self._owing.clear()
        for link, entries in grants.items():
            for at in range(0, len(entries), GRANTS_MAX):
                link.send_oneway(Credit(tuple(entries[at : at + GRANTS_MAX])))


def _question(start: Start) -> int:
    return {"earliest": START, "latest": END}.get(start.kind, start.number)


def _offsets_error(count: int, answer: WireMessage) -> CorgiError | None:
    """Return the retryable error in a ListOffsets response for ``count`` partitions, if any."""
    if not isinstance(answer, ListOffsetsReply) or len(answer.partitions) != count:
        return CorgiError("timeout", "the node sent an unexpected response")
    errors = [error_from_number(number) for number, _, _ in answer.partitions if number]
    return next((error for error in errors if error.retryable), None)


def _ignore(_: Answer, __: memoryview) -> None:
    """Discard a response."""


def _refusal(route: TopicRoute, wanted: Sequence[int], start: Start | dict[int, Start]) -> CorgiError | None:
    """Return why a subscription cannot start at these positions.

    A partition without one has no safe default: a reader that resumes needs all of its messages, and one that follows
    a receipt needs none.
    """
    named = start if isinstance(start, dict) else wanted
    for partition in (*wanted, *named):
        if not 0 <= partition < route.partitions:
            text = f"{route.name} has no partition {partition}; it has {route.partitions} partitions"
            return CorgiError("unknown-partition", text)
    if missing := sorted(set(wanted).difference(named)):
        text = f"start has no offset for partition {missing[0]} of {route.name}"
        complete = f'mq.topics.offsets({route.name!r}, "earliest")'
        hint = f"to resume, add the others from {complete}; to ignore them, pass partitions=list(start)"
        return CorgiError("invalid-argument", text, hint=hint)
    return None
