"""The mirror's Kafka client against scripted brokers, which follow the protocol's rules for sessions and quotas."""

import asyncio
import struct
from contextlib import asynccontextmanager

import pytest

from corgi.base.errors import CorgiError
from corgi.broker.kafka.apis import api_versions, list_groups, sasl_authenticate, sasl_handshake
from corgi.broker.kafka.apis import offset_for_leader_epoch as epochs
from corgi.broker.kafka.codec import read_body, write_body
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.primitives import Reader
from corgi.mirror.kafka import messages as m
from corgi.mirror.kafka.connection import Login
from corgi.mirror.kafka.source import KafkaSource
from corgi.mirror.source import Leader, Position

REQUESTS = {api.key: kind for kind, api in m.APIS.items()}
LOGIN = Login(None, "PLAIN", "mirror", "secret")


class Clock:
    """The client's time, which passes only when the client sleeps or a test advances it."""

    now = 0.0

    async def sleep(self, seconds):
        self.now += max(seconds, 0)


class ScriptedBroker:
    def __init__(self, node, clock):
        self.node, self.clock = node, clock
        self.cluster = [self]
        self.port = 0
        self.leader = Leader(1, 5)
        self.offsets_leader = 1
        self.lifetime_ms = 0
        self.renews = self.accepts = True
        self.challenges = {}  # by the request that gets them
        self.fetch_bytes_max = 2**31  # a larger fetch exceeds the quota
        self.fetch_error = 0
        self.requests, self.writers, self.tasks = [], [], []

    def asked(self, kind):
        return [(at, request) for at, request in self.requests if isinstance(request, kind)]

    async def serve(self, reader, writer):
        self.writers.append(writer)
        self.tasks.append(asyncio.current_task())
        expires_at = None
        try:
            while True:
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                key, version, correlation, length = struct.unpack_from(">hhih", frame)
                flexible = version >= m.APIS[REQUESTS[key]].flexible
                body = Reader(memoryview(frame)[10 + length + flexible :])
                request = read_body(REQUESTS[key], version, body, flexible=flexible)
                self.requests.append((self.clock.now, request))
                response = self.answer(request)
                if isinstance(request, sasl_authenticate.Request):
                    expires_at = self.clock.now + self.lifetime_ms / 1000 if self.lifetime_ms else None
                elif isinstance(request, sasl_handshake.Request):
                    if expires_at is not None and not self.renews:
                        response = sasl_handshake.Response(Code.ILLEGAL_SASL_STATE, ())
                elif expires_at is not None and self.clock.now >= expires_at:
                    return
                out = bytearray(correlation.to_bytes(4) + bytes(flexible))
                write_body(response, version, out, flexible=flexible)
                writer.write(len(out).to_bytes(4) + out)
        except EOFError, ConnectionError:
            pass
        finally:
            writer.close()

    def answer(self, request):
        match request:
            case api_versions.Request():
                offered = [api_versions.Versions(api.key, api.lowest, api.highest) for api in m.APIS.values()]
                return api_versions.Response(0, tuple(offered))
            case sasl_handshake.Request():
                return sasl_handshake.Response(0, ("PLAIN",))
            case sasl_authenticate.Request(token=token) if token in self.challenges:
                return sasl_authenticate.Response(0, None, self.challenges[token], 0)
            case sasl_authenticate.Request():
                error = 0 if self.accepts else Code.SASL_AUTHENTICATION_FAILED
                return sasl_authenticate.Response(error, None, b"", self.lifetime_ms)
            case m.MetadataRequest():
                return self.metadata()
            case m.FetchRequest():
                return self.fetch(request)
            case epochs.Request():
                return epochs.Response(0, (epochs.Answers("a", (epochs.Answer(0, 0, -1, -1),)),))
        return list_groups.Response()

    def metadata(self):
        def partitions(leader):
            return tuple([m.PartitionMetadata(0, number, *leader, (), (), ()) for number in range(2)])

        topics = [m.TopicMetadata(0, name, name.encode() * 16, False, partitions(self.leader)) for name in "ab"]
        topics.append(m.TopicMetadata(0, "__consumer_offsets", b"o" * 16, True, partitions((self.offsets_leader, 0))))
        brokers = [m.Broker(one.node, "127.0.0.1", one.port, None) for one in self.cluster]
        return m.MetadataResponse(0, tuple(brokers), "cluster", 1, tuple(topics))

    def fetch(self, request):
        if request.bytes_max > self.fetch_bytes_max:
            return m.FetchResponse(40_000, 0, 0, ())
        topics = [
            m.FetchedTopic(
                "",
                topic.topic_id,
                tuple([m.FetchedPartition(one.partition, self.fetch_error, 0, 0, 0, ()) for one in topic.partitions]),
            )
            for topic in request.topics
        ]
        return m.FetchResponse(0, 0, 0, tuple(topics))


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in ("connection", "brokers"):
        monkeypatch.setattr(f"corgi.mirror.kafka.{module}.monotonic", lambda: clock.now)
    monkeypatch.setattr("corgi.mirror.kafka.connection.sleep", clock.sleep)
    return clock


@asynccontextmanager
async def cluster(clock, count=1, seeds=1, login=LOGIN):
    """Yield a source that bootstraps from the first ``seeds`` brokers, and then the brokers."""
    brokers = [ScriptedBroker(number + 1, clock) for number in range(count)]
    for broker in brokers:
        broker.server = await asyncio.start_server(broker.serve, "127.0.0.1", 0)
        broker.cluster, broker.port = brokers, broker.server.sockets[0].getsockname()[1]
    source = KafkaSource(",".join([f"127.0.0.1:{one.port}" for one in brokers[:seeds]]), login)
    try:
        yield source, *brokers
    finally:
        source.close()
        for broker in brokers:
            broker.server.close()
            for writer in broker.writers:
                writer.close()
            await asyncio.gather(*broker.tasks)


async def fetch(source, bytes_max=1_000_000):
    return await source.fetch(1, [Position((await source.topics())["a"], 0, 0)], bytes_max, 0)


async def test_fetch_keeps_the_order_of_partitions_across_topics(clock):
    async with cluster(clock) as (source, broker):
        topics, order = await source.topics(), [("a", 1), ("b", 0), ("b", 1), ("a", 0)]
        found = await source.fetch(1, [Position(topics[name], number, 0) for name, number in order], 1000, 0)
        [(_, request)] = broker.asked(m.FetchRequest)
        assert [
            (chr(topic.topic_id[0]), one.partition) for topic in request.topics for one in topic.partitions
        ] == order
        assert list(found) == order


@pytest.mark.parametrize(("renews", "connections"), [(True, 1), (False, 3)])
async def test_session_is_renewed_before_it_expires(clock, renews, connections):
    async with cluster(clock) as (source, broker):
        broker.lifetime_ms, broker.renews = 10_000, renews
        for now in (0, 5, 9, 12, 25):
            clock.now = now
            await source.topics()
        assert [at for at, _ in broker.asked(sasl_authenticate.Request)] == [0, 9, 25]
        assert (len(broker.asked(m.MetadataRequest)), len(broker.writers)) == (5, connections)


async def test_revoked_password_is_reported_at_the_renewal(clock):
    async with cluster(clock) as (source, broker):
        broker.lifetime_ms = 10_000
        await source.topics()
        clock.now, broker.accepts = 9, False
        with pytest.raises(CorgiError, match="authentication-failed"):
            await source.topics()


async def test_connection_that_the_broker_closed_as_idle_is_replaced(clock):
    async with cluster(clock) as (source, broker):
        await fetch(source)
        for writer in broker.writers:
            writer.close()
        assert list(await fetch(source)) == [("a", 0)]


async def test_throttled_fetch_waits_and_shrinks_until_it_fits_the_quota(clock):
    async with cluster(clock) as (source, broker):
        broker.fetch_bytes_max = 300_000
        assert list(await fetch(source)) == [("a", 0)]
        sizes = [(at, request.bytes_max) for at, request in broker.asked(m.FetchRequest)]
        assert sizes == [(0, 1_000_000), (40, 500_000), (80, 250_000)]
        broker.fetch_bytes_max = 0
        with pytest.raises(CorgiError, match="quota"):
            await fetch(source)


async def test_broker_that_knows_no_brokers_yet_is_not_an_empty_cluster(clock):
    async with cluster(clock) as (source, broker):
        broker.cluster = []
        with pytest.raises(CorgiError, match="mirror-source-failed"):
            await source.topics()


async def test_refused_login_is_reported_before_an_unreachable_seed(clock):
    async with cluster(clock, 2, seeds=2) as (source, first, second):
        first.cluster, second.accepts = [], False
        with pytest.raises(CorgiError, match="authentication-failed"):
            await source.topics()


@pytest.mark.parametrize("sign", ["a fenced fetch", "time"])
async def test_broker_with_stale_metadata_is_left_and_not_believed_again(clock, sign):
    async with cluster(clock, 2) as (source, stale, current):
        await source.topics()
        current.leader = Leader(2, 6)
        if sign == "time":
            clock.now += 60
        else:
            stale.fetch_error = Code.FENCED_LEADER_EPOCH
            await fetch(source)
        for _ in range(3):
            assert (await source.topics())["a"].leaders[0] == current.leader
            clock.now += 60
        stale.leader = current.leader = Leader(1, 0)  # the whole cluster was restored
        assert (await source.topics())["a"].leaders[0] == current.leader


async def test_deposed_leader_cannot_report_a_truncation(clock):
    async with cluster(clock, 2) as (source, _, current):
        current.leader = Leader(2, 6)
        assert await source.truncated([Position((await source.topics())["a"], 0, 100, 6)]) == {}
        assert (await source.topics())["a"].leaders[0] == current.leader


async def test_groups_are_not_listed_while_a_coordinator_is_missing(clock):
    async with cluster(clock) as (source, broker):
        await source.topics()
        assert await source.groups() == ([], [])
        broker.offsets_leader = -1
        await source.topics()
        with pytest.raises(CorgiError, match="has no leader"):
            await source.groups()


async def test_refused_token_is_acknowledged_as_kafka_expects(clock):
    """Kafka answers it with a description, and reports the failure only after the client's reply (RFC 7628)."""
    async with cluster(clock, login=Login(token_source=lambda: "old")) as (source, broker):
        broker.challenges = {b"n,,\x01auth=Bearer old\x01\x01": b'{"status":"invalid_token"}'}
        broker.accepts = False
        with pytest.raises(CorgiError, match="refused the login") as refusal:
            await source.topics()
        assert "--from-token-file" in refusal.value.hint
        assert [request.token for _, request in broker.asked(sasl_authenticate.Request)] == [
            *broker.challenges,
            b"\x01",
        ]
