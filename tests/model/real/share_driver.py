"""Kafka's protocol: a producer, and a new member of a share group for each poll.

Client libraries fetch ahead, and want verdicts on a whole response at once. So the members send their own requests.
"""

import asyncio
import itertools
import struct
from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple

from aiokafka import AIOKafkaProducer

import corgi
from corgi.base.records import decode_batch
from corgi.broker.kafka.apis import incremental_alter_configs as configs
from corgi.broker.kafka.apis import share_acknowledge, share_fetch
from corgi.broker.kafka.codec import write_body
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.share import AcknowledgedPartition, AcknowledgedTopic, Range
from corgi.mirror.kafka.messages import APIS, ClientApi, MetadataRequest, decode_response
from model.jobs.consuming import Extend, Settle
from model.jobs.publishing import Publish
from model.jobs.records import ATTEMPTS, MAIN, OTHER
from model.real.process_site import LeaseOverlay, Overlay, ProcessSite
from model.states import expect
from model.steps import During
from waiting import PATIENCE_S, eventually

REQUESTS = APIS | {
    configs.Request: ClientApi(44, "IncrementalAlterConfigs", 1, 1, 1, configs.Response),
    share_fetch.Request: ClientApi(78, "ShareFetch", 2, 2, 0, share_fetch.Response),
    share_acknowledge.Request: ClientApi(79, "ShareAcknowledge", 2, 2, 0, share_acknowledge.Response),
}
ACKNOWLEDGEMENTS = {"ack": 1, "retry": 2, "reject": 3, "extend": 4}
GROUP_RESOURCE = 32
SETTINGS = {"share.record.lock.duration.ms": 3_600_000, "share.delivery.count.limit": ATTEMPTS}
FETCH = {"wait_ms": 50, "bytes_min": 1, "bytes_max": 1 << 20, "batch": 1}
BATCH_PREFIX = struct.Struct(">qi")  # the first offset, and the length of the rest


class ShareSite(ProcessSite):
    name = "share"

    def __init__(self, program):
        super().__init__(replace(program, features=program.features | {"share_groups"}))
        self.member_names = map(str, itertools.count())

    def supports(self, step):
        match step:
            case Settle() if step.wait_s:  # a release has no delay of its own
                return False
            case During(step=Publish() | Settle() | Extend()):  # this driver does not repeat an interrupted request
                return False
        return super().supports(step)

    async def prepare(self):
        settings = tuple(configs.Config(name, 0, str(value)) for name, value in SETTINGS.items())
        groups = tuple(configs.Resource(GROUP_RESOURCE, group, settings) for group in (MAIN, OTHER))
        response = await self.ask(configs.Request(groups, validate_only=False))
        expect("errors of the group settings", [one for one in response.results if one.error], [])

    async def connect(self):
        return _Client(self, await super().connect())

    async def dial(self, number):
        """Open a connection. It lasts for the whole program, because its end would release a member's messages."""
        node = self.processes.cluster.node(number)
        connection = _Connection(*await asyncio.open_connection(node.host, node.kafka_port))
        self.resources.callback(connection.writer.close)
        return connection

    async def ask(self, request):
        connection = await self.dial(1)
        response = await connection.ask(request)
        connection.writer.close()
        return response


class _Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def ask(self, request):
        api = REQUESTS[type(request)]
        frame = bytearray(struct.pack(">hh7x", api.key, api.highest))  # no correlation ID, client ID or tags
        write_body(request, api.highest, frame, flexible=True)
        self.writer.write(len(frame).to_bytes(4) + frame)
        size = int.from_bytes(await self.reader.readexactly(4))
        return decode_response(api, api.highest, memoryview(await self.reader.readexactly(size))[4:])


class _Client(Overlay):
    def __init__(self, site, sdk):
        super().__init__(site, sdk)
        self.leases = _Leases(site, sdk.leases)

    async def publish(self, topic, value, **options):
        if options.keys() - {"key", "headers", "priority"} or not isinstance(options.get("headers"), dict):
            return await self.sdk.publish(topic, value, **options)
        headers = [(name, text.encode()) for name, text in options["headers"].items()]
        if priority := options.get("priority"):
            headers.append(("corgi-priority", b"%d" % priority))
        key = options["key"] and options["key"].encode()
        settings = {"enable_idempotence": True, "request_timeout_ms": 1000 * PATIENCE_S}
        async with AIOKafkaProducer(bootstrap_servers=self.site.processes.cluster.kafka, **settings) as producer:
            await producer.send_and_wait(topic, value.encode(), key, headers=headers)
        self.site.traffic["published"] += 1
        return SimpleNamespace(duplicate=False)


class _Leases(LeaseOverlay):
    async def receive(self, topic, *, group, limit, wait, lease, attempts):
        """``SETTINGS`` stands for the last two arguments."""
        members = [_Member(self.site, topic, group, partition) for partition in range(self.site.program.partitions)]
        ends_at = self.site.now() + wait
        for member in itertools.cycle(members):
            leases = await member.fetch(limit)
            if leases or self.site.now() > ends_at:
                break
        self.site.traffic["delivered"] += len(leases)
        return leases

    async def give(self, topic, verdict):
        member, offset = verdict.receipt
        await member.acknowledge(offset, verdict.action)
        self.site.traffic["settled"] += verdict.action != "extend"


class _Member:
    """A member that reads one partition, and follows its leader."""

    def __init__(self, site, topic, group, partition):
        self._site = site
        self._topic = topic
        self._partition = partition
        self._identity = {"group": group, "member": next(site.member_names)}
        self._connection = None
        self._lock = asyncio.Lock()

    async def fetch(self, limit):
        part = await eventually(lambda: self._exchange(share_fetch.Request, (), records_max=limit, **FETCH))
        expect("error of ShareFetch", part.error, Code.NONE, part.message)
        records = {record.offset: record for record in _records(part.records)}
        leases = []
        for acquired in part.acquired:
            for offset in range(acquired.first, acquired.last + 1):
                message = corgi.Message(self._topic, self._partition, **records[offset]._asdict())
                leases.append(corgi.Leased(message, acquired.deliveries, (self, offset)))
        return leases

    async def acknowledge(self, offset, action):
        ranges = (Range(offset, offset, (ACKNOWLEDGEMENTS[action],)),)
        async with self._lock:
            part = await eventually(lambda: self._exchange(share_acknowledge.Request, ranges, renew=action == "extend"))
        if part.error == Code.INVALID_RECORD_STATE:
            raise corgi.CorgiError("not-delivered")
        expect("error of ShareAcknowledge", part.error, Code.NONE, part.message)

    async def _exchange(self, kind, ranges, **fields):
        """Return the partition's part of the response, or None if its leader has changed."""
        if not self._connection or self._connection.reader.at_eof() or self._connection.writer.is_closing():
            await self._open_session()
        topics = (AcknowledgedTopic(self._topic_id, (AcknowledgedPartition(self._partition, ranges),)),)
        [topic] = (await self._ask(kind, topics=topics, **fields)).topics
        [part] = topic.partitions
        if part.error == Code.NOT_LEADER_OR_FOLLOWER:
            self._connection = None
            return None
        return part

    async def _open_session(self):
        """Open it without partitions, so that it acquires nothing."""
        topic = await eventually(self._find_led_topic)
        self._topic_id = topic.topic_id
        self._connection = await self._site.dial(topic.partitions[self._partition].leader)
        self._epochs = itertools.count()
        await self._ask(share_fetch.Request, records_max=1, **FETCH)

    async def _find_led_topic(self):
        for topic in (await self._site.ask(MetadataRequest())).topics:
            if topic.name == self._topic and topic.partitions[self._partition].leader > 0:
                return topic
        return None

    async def _ask(self, kind, **fields):
        response = await self._connection.ask(kind(**self._identity, epoch=next(self._epochs), **fields))
        expect("error of a share session", response.error, Code.NONE, response.message)
        return response


def _records(data):
    while data:
        _, length = BATCH_PREFIX.unpack_from(data)
        end = BATCH_PREFIX.size + length
        yield from decode_batch(data[:end])
        data = data[end:]
