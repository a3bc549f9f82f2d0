"""Fetch (1), versions 4 to 16: a long poll that returns stored batches unchanged, but for ``_served_batches``.

A response has whole batches, starting with the one that contains the offset. Any replica serves its applied state. A
client with an older leader epoch gets FENCED_LEADER_EPOCH, and finds the leader through Metadata or, from version 16
on, through a hint (KIP-951). From version 13 on, topics are named by id (KIP-516); an unknown id, such as a deleted
topic's, gives UNKNOWN_TOPIC_ID for its partitions.

Only the active partitions of the consumer's session are checked and read (``fetch_sessions``). A read_committed client
gets all batches up to the last stable offset and the list of aborted transactions, and filters them itself.

A node refuses a partition that it does not host, unless it is the client's one leader (``relayed_fetches``).
"""

from collections.abc import Iterator, Sequence
from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.batches.batch import ATTRIBUTE_CODEC, HEADER_BYTES, parse_header
from corgi.base.batches.compression import CODECS
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.broker.kafka import fetch_codec
from corgi.broker.kafka.api import Api, Call
from corgi.broker.kafka.empty_batches import split, without_empty
from corgi.broker.kafka.errors import Code, reading_code_of
from corgi.broker.kafka.fetch_codec import BY_ID, FINAL_EPOCH, FIRST_EPOCH, FLEXIBLE, NO_REPLICA, NO_SESSION, Request
from corgi.broker.kafka.fetch_sessions import Entry, FetchSession
from corgi.broker.kafka.hints import Hints
from corgi.broker.kafka.one_leader import may_have_one_leader
from corgi.broker.kafka.read_replicas import HERE, LEADERLESS, ROUTE_VALID_S
from corgi.broker.kafka.relayed_fetches import RelayedFetches, RelayedPart
from corgi.broker.kafka.retried_copies import without_copies
from corgi.broker.messages.relayed_reads import aborted_in
from corgi.broker.service.bounds import INT64_MAX
from corgi.core.delivery.committed import readable_end
from corgi.core.delivery.limits import POLL_BYTES_MAX
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.delivery.ports import AppliedLog
from corgi.core.state.metadata.topics import Topic

PARTITIONS_MAX = 10_000
_NOWHERE = GroupId(0)
_NO_TOPIC = TopicId(0)
_ZSTD = CODECS["zstd"]
_EPOCHS = 9
_HINTS = 16
_CURRENT_LEADER = 1  # the tag of a partition's leader


def handle(call: Call[Request]) -> None:
    """Update the consumer's session, and start a long poll, which sends the response."""
    request, sessions = call.request, call.session.context.fetch_sessions
    pieces = None
    if request.session_epoch in (FIRST_EPOCH, FINAL_EPOCH):
        session = sessions.for_full(call.session, request, call.version)
        pieces = session.replace(request.topics)
    else:
        found = sessions.for_incremental(call.session, request, call.version)
        if isinstance(found, Code):
            body = fetch_codec.response_head(call.version, found, NO_SESSION, 0)
            if call.flexible:
                body.append(0)
            call.answer_bytes((body,), len(body))
            return
        session = found
        session.update(request)
    count = len(session.entries)
    if count > PARTITIONS_MAX:
        session.watchlist.close()
        call.close(CorgiError("invalid-argument", f"a fetch names at most {PARTITIONS_MAX} partitions, not {count}"))
        return
    sessions.begin(session)
    _Fetch(call, session, pieces).start()


class _Refused(Part):
    """A partition that is answered at once without records: with a Kafka error code, or with another replica."""

    __slots__ = ("code", "replica")

    def __init__(self, offset: Offset, code: Code, group: GroupId = _NOWHERE, replica: int = NO_REPLICA) -> None:
        super().__init__(offset, 0, None, group, -1)
        self.code = code
        self.replica = replica


class _Fetch:
    """One request. ``pieces`` are those of a full response (``FetchSession.replace``), or None."""

    __slots__ = (
        "_call", "_context", "_hints", "_isolated", "_pieces", "_relayed", "_session", "_stay_active", "_topics",
    )  # fmt: skip

    def __init__(self, call: Call[Request], session: FetchSession, pieces: list[Buffer] | None) -> None:
        self._call = call
        self._context = call.session.context
        self._session = session
        self._pieces = pieces
        self._hints = Hints(call.session, _CURRENT_LEADER)
        self._isolated = self._context.groups_without_majority()
        self._topics: dict[bytes, Topic | Code] = {}
        self._stay_active: set[Entry] = set()  # they are relayed, or cannot be redirected yet
        self._relayed: list[RelayedPart] = []

    def start(self) -> None:
        call, session, node = self._call, self._session, self._context.node
        request, caller, watchlist = call.request, call.session.caller, session.watchlist
        stamp = (caller.generation, caller.principal, node.meta.topics.end, request.committed, request.rack)
        session.revalidate((stamp, self._isolated), node.groups)
        if request.rack and session.used_at - session.routed_at >= ROUTE_VALID_S:
            self._renew_routes()
        if self._pieces is not None and len(watchlist.active) > 1:
            session.follow_request_order()
        watchlist.prepare(self._part)
        wait_ms = max(0, request.wait_ms) if session.entries else 0  # a request that only ends a session has none
        if (self._relayed or call.session.relayed is not None) and self._relays().begin(request, self._relayed):
            wait_ms = 0
        bytes_min, bytes_max = max(0, request.bytes_min), max(1, request.bytes_max)
        fetches = self._context.services.fetches
        fetches.begin(call.session, watchlist.parts, wait_ms, bytes_min, bytes_max, self._respond, watchlist)

    def _relays(self) -> RelayedFetches:
        session, context = self._call.session, self._context
        if session.relayed is None:
            session.relayed = RelayedFetches(context, partial(context.services.fetches.answer_now, session))
        return session.relayed

    # -- checking the active partitions --------------------------------------------------------------------------------

    def _part(self, entry: Entry) -> Part:
        call, context, wanted = self._call, self._context, entry.wanted
        partition, offset = wanted[0], Offset(wanted[-2])
        topic = self._topics.get(entry.key)
        if topic is None:
            topic = self._topics[entry.key] = self._readable_topic(entry.key)
        if isinstance(topic, Code):
            return _Refused(offset, topic)
        if not 0 <= partition < topic.partitions:
            return _Refused(offset, Code.UNKNOWN_TOPIC_OR_PARTITION)
        if not 0 <= offset <= INT64_MAX:
            return _Refused(offset, Code.OFFSET_OUT_OF_RANGE)
        group = topic.group_of(partition)
        fault = context.epoch_fault(group, wanted[1] if call.version >= _EPOCHS else -1)
        if fault == Code.NOT_LEADER_OR_FOLLOWER and context.hosted_elsewhere(group) and may_have_one_leader(call):
            self._stay_active.add(entry)
            self._relayed.append(RelayedPart(topic.topic, partition, offset, max(1, wanted[-1]), group))
            return self._relayed[-1]
        if fault:
            return _Refused(offset, fault, group)
        self._session.note_checked(context.node.groups[group])
        part = context.services.fetches.part(
            topic.topic, partition, offset, max(1, wanted[-1]), committed=call.request.committed, raw=True
        )
        if group in self._isolated and part.log is not None:
            return self._without_majority(entry, part, part.log)
        if call.request.rack and part.log is not None:
            return self._routed(entry, part, part.log)
        return part

    def _readable_topic(self, key: bytes) -> Topic | Code:
        call = self._call
        if call.version >= BY_ID:
            topic = self._context.topic_of(key)
            if topic is None:
                return Code.UNKNOWN_TOPIC_ID
            name = topic.name
        else:
            name = fetch_codec.name_in(key, call.version)
            topic = self._context.topic(name)
        refused = call.refusal(Operation.READ, Kind.TOPIC, name) if name else Code.NONE
        return refused or topic or Code.UNKNOWN_TOPIC_OR_PARTITION

    def _without_majority(self, entry: Entry, part: Part, log: AppliedLog) -> Part:
        """Return the part while it has records, and then one that sends the consumer to another replica."""
        call, context = self._call, self._context
        if part.offset < readable_end(log, committed=part.committed):
            return part
        if not context.read_replicas.may_refuse((call.session.remote, log.topic, log.partition)):
            self._stay_active.add(entry)
            return part
        alive = context.alive()
        if not (call.request.rack and part.offset <= log.end and context.is_cut_off(part.group, alive)):
            return _Refused(part.offset, Code.NOT_LEADER_OR_FOLLOWER, part.group)
        redirect = _Refused(part.offset, Code.NONE, part.group, context.lead(part.group, alive).leader)
        redirect.log = log  # for the offsets in the answer
        return redirect

    def _routed(self, entry: Entry, part: Part, log: AppliedLog) -> Part:
        """Return the part, or one that sends a consumer with a rack to another replica."""
        call, routes = self._call, self._session.routes
        if part.group not in routes:
            routes[part.group] = self._route(part.group)
        route = routes[part.group]
        if route == HERE or (route == LEADERLESS and part.offset < readable_end(log, committed=part.committed)):
            return part
        if not self._context.read_replicas.may_redirect((call.session.remote, log.topic, log.partition)):
            self._stay_active.add(entry)
            return part
        if route == LEADERLESS:
            return _Refused(part.offset, Code.OFFSET_NOT_AVAILABLE)
        redirect = _Refused(part.offset, Code.NONE, part.group, route)
        if part.offset <= log.end:  # beyond it, the poll would wait for this node to catch up
            redirect.log = log  # for the offsets in the answer
        return redirect

    def _route(self, group: GroupId) -> int:
        context = self._context
        return context.read_replicas.route(group, self._call.request.rack, context.brokers(self._call.session.listener))

    def _renew_routes(self) -> None:
        session = self._session
        session.routed_at = session.used_at
        for group, route in list(session.routes.items()):
            if self._route(group) != route:
                session.activate(group)

    # -- the response --------------------------------------------------------------------------------------------------

    def _respond(self, answers: list[PartAnswer], buffers: list[Buffer]) -> None:
        call, version = self._call, self._call.version
        if call.session.closed:
            return
        news = self._encode_active(answers, buffers)
        if self._relayed:
            self._relays().end()
        pieces, topics = self._pieces, len(call.request.topics)
        if pieces is None:
            pieces, topics = _incremental_pieces(news, version)
        else:
            for entry in self._session.watchlist.active:
                pieces[entry.position] = entry.encoded
        self._retire_quiet(answers, news)
        number = self._context.fetch_sessions.end(self._session)
        pieces[0] = fetch_codec.response_head(version, Code.NONE, number, topics)
        tags = bytearray()
        if version >= _HINTS:
            self._hints.put_nodes(tags)
        elif version >= FLEXIBLE:
            tags.append(0)
        pieces.append(tags)
        records = {entry.position: batches for entry, batches in news.items() if batches}
        out = fetch_codec.joined(pieces, records, version)
        call.answer_bytes(out, sum(map(len, out)))

    def _encode_active(self, answers: list[PartAnswer], buffers: list[Buffer]) -> dict[Entry, list[Buffer]]:
        """Encode each active partition's answer. Return those that are new to the client, with their records."""
        version, committed = self._call.version, self._call.request.committed
        news = {}
        for entry, answer, records in zip(self._session.watchlist.active, answers, _cut(answers, buffers), strict=True):
            part = entry.part
            if type(part) is RelayedPart:
                answer, records, in_range = self._relays().served(part)
                topic = part.topic
            else:
                in_range = aborted_in(part, answer) if committed else []
                topic = _NO_TOPIC if part.log is None else part.log.topic
            code = _code(part, answer, records, version)
            batches = self._served_batches(topic, records, answer.lengths) if records and not code else []
            aborted = in_range if committed and not code else None
            replica = part.replica if isinstance(part, _Refused) else NO_REPLICA
            size = sum(map(len, batches))
            encoded = fetch_codec.partition_head(version, entry.wanted[0], code, answer, aborted, replica, size)
            if version >= _HINTS and code:
                self._hints.put_leader(encoded, code, part.group)
            elif version >= FLEXIBLE and not batches:
                encoded.append(0)
            entry.encoded = encoded
            offsets = None if code or part.error else (answer.end, answer.stable, answer.start)
            if batches or offsets is None or offsets != entry.reported:
                news[entry] = batches
            entry.reported = offsets
        return news

    def _served_batches(self, topic_id: TopicId, records: list[Buffer], lengths: Sequence[int]) -> list[Buffer]:
        """Leave out the copies of retried dead letters, and batches without records."""
        topic = self._context.node.meta.topics.by_id.get(topic_id)
        if topic is not None and topic.settings.cleanup == "settled":
            return without_empty(without_copies(topic.name, split(records, lengths)))
        return without_empty(list(split(records, lengths))) if HEADER_BYTES in lengths else records

    def _retire_quiet(self, answers: list[PartAnswer], news: dict[Entry, list[Buffer]]) -> None:
        """Drop the quiet partitions from the active ones, and move those that were served behind the others."""
        active, committed = self._session.watchlist.active, self._call.request.committed
        for entry, answer in zip(list(active), answers, strict=True):
            if news.get(entry):
                del active[entry]
                active[entry] = None
            elif entry.reported is not None and entry not in self._stay_active:
                readable = answer.stable if committed else answer.end
                if readable <= entry.part.offset <= answer.end:
                    del active[entry]


def _incremental_pieces(news: dict[Entry, list[Buffer]], version: int) -> tuple[list[Buffer], int]:
    """Return the pieces of a response with only these partitions, and its number of topics."""
    topics: dict[bytes, list[Entry]] = {}
    for entry in news:
        topics.setdefault(entry.key, []).append(entry)
    pieces: list[Buffer] = [b""]
    for key, entries in topics.items():
        pieces.append(fetch_codec.topic_head(key, len(entries), version))
        for entry in entries:
            entry.position = len(pieces)
            pieces.append(entry.encoded)
        if version >= FLEXIBLE:
            pieces.append(b"\0")
    return pieces, len(topics)


def _code(part: Part, part_answer: PartAnswer, records: Sequence[Buffer], version: int) -> int:
    if isinstance(part, _Refused):
        return part.code
    if part_answer.error:
        return reading_code_of(part_answer.error)
    if version < 10 and any(codec == _ZSTD for codec in _codecs(b"".join(records), part_answer.lengths)):
        return Code.UNSUPPORTED_COMPRESSION_TYPE
    return Code.NONE


def _codecs(batches: bytes, lengths: Sequence[int]) -> Iterator[int]:
    at = 0
    for length in lengths:
        yield parse_header(batches, at).attributes & ATTRIBUTE_CODEC
        at += length


def _cut(answers: list[PartAnswer], buffers: list[Buffer]) -> list[list[Buffer]]:
    """Return the buffers of each partition. No buffer spans two partitions."""
    rest = iter(buffers)
    result = []
    for part_answer in answers:
        left = sum(part_answer.lengths)
        mine: list[Buffer] = []
        while left > 0:
            buffer = next(rest)
            left -= len(buffer)
            mine.append(buffer)
        result.append(mine)
    return result


def _cost(request: Request) -> int:
    return min(max(0, request.bytes_max), POLL_BYTES_MAX)


API = Api(1, "Fetch", (4, 16), FLEXIBLE, fetch_codec.read, handle, cost=_cost)
