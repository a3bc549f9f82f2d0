"""Recorded ownership in an in-memory cluster: dead-letter topics, schedules, certificates and sessions."""

import re
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from users_support import Client, copies, started

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import Edit
from corgi.base.auth.policy import record_of
from corgi.base.auth.roles import expand
from corgi.base.auth.security import Security
from corgi.base.batches.batch import parse_header
from corgi.base.ids import AUDIT, NodeId, Offset, TopicId
from corgi.base.jobs.dead_letters import UNVERIFIED, WRAPPED, unwrap
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import decode_batch, encode_batch, restamped
from corgi.broker.access import letters
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.share import AcknowledgedPartition, AcknowledgedTopic, requested_partitions
from corgi.broker.queues.rules import may_work
from corgi.client.admin.limit_findings import limit_warnings
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from corgi.wire import queue_messages as q
from corgi.wire import transaction_messages as t
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.filter_messages import SetFilter
from corgi.wire.lookup_messages import PublishFirst
from corgi.wire.schedule_messages import ChangeSchedule, ListSchedules
from corgi.wire.spool_messages import Spool
from corgi.wire.user_messages import CERTIFICATE, Login

pytestmark = pytest.mark.long

BATCH = encode_batch([(b"k", b"v", (), 1)])
DEAD = "news.dead.reader"
DENIED = "permission-denied"


class OwnershipFixture:
    """A cluster with the topic "news", and the user "reader", who may only consume it."""

    def __init__(self, nodes: int = 1) -> None:
        self.cluster = started(nodes)
        self.admin = Client(self.cluster, 1, "admin")
        self.news = self.create("news")
        self.admin.add("reader", consume=["news"])
        self.reader = Client(self.cluster, 1, "reader")

    def create(self, name: str, **config: str) -> TopicId:
        return self.admin.ask(m.CreateTopic(name, 1, config)).topic.topic

    def end(self, topic: TopicId) -> int:
        return self.cluster.nodes[self.cluster.leader()].groups[0].machine.partitions[topic, 0].end

    def grows(self, topic: TopicId) -> bool:
        self.cluster.run(0.2, 0.05)
        before = self.end(topic)
        self.cluster.run(2.0, 0.05)
        return self.end(topic) > before


def beside(name: str, source: str = "news", **config: str) -> m.CreateTopic:
    return m.CreateTopic(name, 1, config, source)


def test_a_consumer_creates_letter_topics_only_in_the_shape_of_their_source() -> None:
    world, largest = OwnershipFixture(), str(BATCH_BYTES_MAX)
    world.create("wide")
    for request in (
        m.CreateTopic(DEAD, 1),
        m.CreateTopic(DEAD, 500),
        beside(DEAD, "wide"),
        beside(DEAD, queues="true"),
        beside(DEAD, retention_ms="1"),
        beside("news.dead.other"),
        beside("absent.dead.reader", "absent"),
    ):
        assert world.reader.code(request) == DENIED, request
    assert world.reader.code(m.CreateTopic(DEAD, 500, {}, "news")) == "invalid-argument"
    assert not world.reader.code(beside("news.retry.reader", max_batch_bytes=largest))
    assert not world.reader.code(beside(DEAD, "news.retry.reader"))
    assert not world.admin.code(m.AlterTopic("news", 2))
    for change in (m.AlterTopic(DEAD, 3), m.AlterTopic(DEAD, 0, {"max_batch_bytes": "100"})):
        assert world.reader.code(change) == DENIED
    assert not world.reader.code(m.AlterTopic(DEAD, 2, {"max_batch_bytes": largest}))


def test_a_consumer_causes_a_limited_number_of_letter_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(letters, "LETTER_TOPICS_MAX", 2)
    world = OwnershipFixture()
    reader = world.reader
    for number in range(5):  # all before the first one exists
        reader.node.client_request(reader.guard, number + 2, beside(f"{DEAD}.{number}"), memoryview(b""))
    world.cluster.run(0.5, 0.05)
    assert sorted(reader.node.meta.topics.by_name) == ["news", f"{DEAD}.0", f"{DEAD}.1"]
    assert reader.code(q.SettleMessages(world.news, 0, "reader.7", (), dead=((Offset(0), "no"),))) == DENIED
    check = Mock(caller=reader.guard.caller, name_of=lambda _: "news")
    work = q.Work(1, world.news, 0, "reader.7", "worker", 1, attempts_max=1)
    assert may_work(check, work, memoryview(b"")).message.attempts_max == 0
    assert may_work(check, msgspec.structs.replace(work, group="reader.0"), memoryview(b"")) is None
    call = Mock(session=Mock(caller=reader.guard.caller), refusal=lambda *_: Code.NONE)
    call.context.topic_of.return_value = reader.node.meta.topics.by_id[world.news]
    shared = [AcknowledgedTopic(b"id", (AcknowledgedPartition(0, ()),))]
    refused = [list(requested_partitions(call, group, shared)[1].values()) for group in ("reader.7", "reader.0")]
    assert refused == [[Code.TOPIC_AUTHORIZATION_FAILED], []]
    assert "exact name" in reader.ask(beside(f"{DEAD}.7")).message
    assert not reader.code(beside(DEAD))
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", groups=["reader.7"])))))
    assert not reader.code(beside(f"{DEAD}.7"))


def test_limit_of_letter_topics_warns_before_it_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(letters, "LETTER_TOPICS_MAX", 5)
    world = OwnershipFixture()

    def warnings() -> list[str]:
        found = limit_warnings([world.reader.node.status()])
        return [code for code, text in found if "the user reader in the topic news" in text.lower()]

    seen = [(world.reader.code(beside(f"{DEAD}.{number}")) or "", warnings()) for number in range(6)]
    assert seen == [
        *[("", [])] * 3,
        ("", ["limit-nearly-reached"]),
        ("", ["limit-reached"]),
        (DENIED, ["limit-reached"]),
    ]
    exact = expand("reader", groups=["reader.0", "reader.1"])
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, exact))))
    assert warnings() == []


def test_a_topic_that_only_looks_like_a_dead_letter_topic_stays_closed() -> None:
    world = OwnershipFixture()
    ordinary = world.create("pay.retry.reader")
    world.create("pay")
    assert not world.admin.code(m.AlterTopic("pay.retry.reader", 2))
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", consume=["pay"])))))
    prepared = world.create("pay.dead.reader", retention_ms="60000")
    verdicts = [world.reader.code(m.ListOffsets(((one, 0, -1),))) for one in (ordinary, prepared)]
    assert verdicts == [DENIED, ""]


def test_every_way_of_writing_a_letter_is_marked_or_denied() -> None:
    world = OwnershipFixture()
    dead, size = world.create(DEAD, availability="available"), len(BATCH)
    batches = ((dead, 0, size),)
    producer = world.reader.ask(t.InitTransactions("reader"))
    for request, field in (
        (m.Produce(2, 1_000, batches), "batches"),
        (Spool(batches), "batches"),
        (g.Commit("reader", "", 1_000, (), batches), "results"),
        (q.SettleMessages(world.news, 0, "reader", (), results=batches), "results"),
        (t.Atomic(1_000, batches), "batches"),
        (t.Transact("reader", producer.producer_id, producer.producer_epoch, 1, batches), "batches"),
    ):
        message, payload = world.reader.guard.authorize(1, request, memoryview(BATCH))
        assert getattr(message, field) == ((dead, 0, len(payload)),)
        assert [one.headers for one in decode_batch(payload)] == [((UNVERIFIED, b""),)]
    message, payload = world.reader.guard.authorize(1, PublishOnce(bytes(12), dead, 0, size, b"id"), memoryview(BATCH))
    assert (message.length, decode_batch(payload)[0].headers) == (len(payload), ((UNVERIFIED, b""),))
    assert world.reader.code(PublishOnce(bytes(12), dead, 0, size, b"id", delay_ms=0), BATCH) == DENIED
    for kind in (PublishLater, ChangeSchedule, t.Prepare):
        required: dict[str, Any] = {one.name: 0 for one in msgspec.structs.fields(kind) if one.required}
        assert world.reader.code(kind(**required | {"topic": dead}), BATCH) == DENIED
    assert world.reader.code(m.Produce(2, 1_000, batches), BATCH[:-1] + b"?") == "corrupt-batch"
    assert world.end(dead) == 0
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", publish=["news"])))))
    assert world.reader.guard.authorize(1, m.Produce(2, 1_000, batches), memoryview(BATCH))[1] == BATCH


@pytest.mark.parametrize("codec", ["none", "gzip"])
def test_marking_keeps_the_producer_the_size_limit_and_wrapped_letters(codec: str) -> None:
    fields = [(None, BATCH, [(WRAPPED, b"0")], 7)] * 50
    batch = bytes(restamped(encode_batch(fields, codec=codec), 5, 1, 9, transactional=True))
    topic: Any = SimpleNamespace(settings=SimpleNamespace(max_batch_bytes=len(encode_batch(fields))))
    result = letters.marked(letters.marked(batch, topic), topic)
    assert len(result) <= len(encode_batch(fields))
    assert (parse_header(result)[-4:], parse_header(result).attributes) == ((5, 1, 9, 50), 0x11)  # with gzip
    last = decode_batch(result)[-1]
    assert unwrap((last.key, last.value, last.headers, last.timestamp)) == (b"k", b"v", [(UNVERIFIED, b"")], 7)


def test_a_schedule_publishes_only_while_its_owner_may() -> None:
    world = OwnershipFixture(3)
    admin, put = world.admin, ChangeSchedule(world.news, 0, "tick", len(BATCH), "* * * * * *")
    rules = tuple(map(record_of, expand("ann", publish=["news"])))

    def listed(client: Client) -> tuple[str | None, str]:
        [one] = client.ask(ListSchedules()).schedules
        return one.owner and one.owner.user, one.suspended

    admin.add("ann", publish=["news"])
    assert not Client(world.cluster, 2, "ann").code(put, BATCH)
    assert (listed(admin), listed(world.reader), world.grows(world.news)) == (("ann", ""), (None, ""), True)
    assert not admin.change(Edit("revoke", rules=rules))
    assert (world.grows(world.news), listed(admin)[1]) == (False, "its owner may no longer publish to the topic")
    assert not admin.change(Edit("grant", rules=rules))
    assert world.grows(world.news)
    assert not admin.change(Edit("remove-user", "ann"))
    admin.add("ann", publish=["news"])
    world.cluster.kill(NodeId(1))
    world.cluster.run(1.0, 0.05)
    admin = Client(world.cluster, 2, "admin")
    assert (world.grows(world.news), listed(admin)) == (False, ("ann", "its owner was removed"))
    assert not admin.code(put, BATCH)
    assert (world.grows(world.news), listed(admin)) == (True, ("admin", ""))


def test_a_publisher_finds_a_schedule_by_name_but_reads_only_its_own() -> None:
    world = OwnershipFixture()
    world.admin.add("ann", publish=["news"])
    ann = Client(world.cluster, 1, "ann")
    for name, owner in (("own", ann), ("other", world.admin)):
        assert not owner.code(ChangeSchedule(world.news, 0, name, len(BATCH), "@yearly"), BATCH)
    found = [ann.ask(ListSchedules(None, name)).schedules[0] for name in ("own", "other")]
    assert [(one.value, one.owner is None) for one in found] == [(b"v", False), (None, True)]
    assert (ann.ask(ListSchedules()).schedules, ann.code(ListSchedules((world.news,)))) == ((), DENIED)


def test_owners_reach_every_node_and_survive_a_snapshot() -> None:
    cluster = started(4, founders=3)
    admin = Client(cluster, 1, "admin")
    admin.add("gone")
    topic = admin.ask(m.CreateTopic("a.retry.b", 1)).topic.topic
    assert not admin.code(ChangeSchedule(topic, 0, "tick", len(BATCH), "@yearly"), BATCH)
    assert not admin.change(Edit("remove-user", "gone"))
    assert [list(one.removed) for one in copies(cluster)] == [["gone"]] * 4
    assert [node.meta.topics.by_id[topic].source for node in cluster.nodes.values()] == [""] * 4
    machine = admin.node.groups[0].machine
    capture, restorer, restored = Capture(machine), Restorer(machine.group, 1), Machine(machine.group, 1)
    for kind, pieces in capture.sections():
        restorer.take(kind, b"".join(pieces))
    restorer.finish()
    restorer.adopt_into(restored)
    capture.end()
    assert (restored.directory, restored.schedules.by_key) == (machine.directory, machine.schedules.by_key)
    assert restored.topics.by_id[topic].source == ""


def test_a_certificate_must_be_newer_than_the_removal_of_its_name() -> None:
    world = OwnershipFixture()
    assert not world.admin.change(Edit("remove-user", "reader"), Edit("add-user", "reader", admin=True))
    since = copies(world.cluster)[0].users["reader"].since
    assert world.reader.closed
    assert [Client(world.cluster, 1, "reader", at).admitted for at in (since - 1, since)] == [False, True]
    assert world.admin.node.wall_ms() // 1000 * 1000 >= since  # a certificate that is issued now is accepted
    users = world.admin.node.services.users
    users.authority.configure(Security(metrics="required"))
    assert [users.may_scrape(b"", "reader", "", CertificateTimes(at)) for at in (since - 1, since)] == [None, True]


def test_a_new_namespace_and_ended_sessions_close_connections_on_every_node() -> None:
    world = OwnershipFixture(3)
    readers = [Client(world.cluster, node, "reader") for node in (1, 2, 3)]
    world.admin.add("readers")
    assert not any(one.closed for one in readers)
    world.admin.add("reader.eu")
    assert all(one.closed for one in readers)
    admins, logging_in = [Client(world.cluster, node, "admin") for node in (1, 2, 3)], Client(world.cluster, 2)
    assert not world.admin.change(Edit("end-sessions", "admin"))
    assert all(one.closed for one in admins)
    logging_in.guard._login._certificate = "admin"
    assert (logging_in.ask(Login(CERTIFICATE)), logging_in.closed) == (None, True)
    world.admin.add("later")


def audit_entries(world: OwnershipFixture) -> list[tuple[str, ...]]:
    """Return the action, subject and detail of each entry."""
    entries = []
    for offset in range(world.end(AUDIT)):
        world.admin.ask(m.Fetch(0, 1, 1, ((AUDIT, 0, Offset(offset), 1),)))
        found = [one for one in decode_batch(world.admin.payload) if one.offset == offset]
        entries += [tuple(msgspec.json.decode(one.value).values())[3:] for one in found]
    return entries


def test_purged_and_reopened_messages_are_audited() -> None:
    world = OwnershipFixture()
    jobs = world.create("jobs", queues="true")
    batch = encode_batch([(b"k", b"job", (), 1)] * 4)
    assert not world.admin.code(m.Produce(2, 10_000, ((jobs, 0, len(batch)),)), batch)
    for request in (
        q.SettleMessages(jobs, 0, "g", (0,), cause=Cause.CONSUMER),
        q.SettleMessages(jobs, 0, "g", (1, 2), cause=Cause.PURGE),
        q.SettleMessages(jobs, 0, "g", (3,), worker="purge:an older client"),
        q.SettleMessages(jobs, 0, "g", (), reopened=(0, 2), cause=Cause.CONSUMER),
    ):
        assert not world.admin.code(request), request
    assert world.admin.code(q.SettleMessages(jobs, 0, "g", (), reopened=(9,))) == "offset-out-of-range"
    assert audit_entries(world)[-4:] == [
        ("create-topic", "jobs", "partitions=1, queues=true"),
        ("purge-messages", "g", "topic=jobs, partition=0, offsets=1-2"),
        ("purge-messages", "g", "topic=jobs, partition=0, offsets=3"),
        ("reopen-messages", "g", "topic=jobs, partition=0, offsets=0 2"),
    ]


def test_filters_are_audited() -> None:
    world = OwnershipFixture()
    world.create("jobs", queues="true")
    for rules in ('{"type":"paid"}', None):
        assert not world.admin.code(SetFilter("g", "jobs", rules))
    assert audit_entries(world)[-2:] == [
        ("set-filter", "g", 'topic=jobs, filter={"type":"paid"}'),
        ("remove-filter", "g", "topic=jobs"),
    ]


def test_audit_entries_have_one_style_and_no_internals() -> None:
    world = OwnershipFixture()
    jobs, news = world.create("jobs", queues="true"), world.news
    for request in (
        m.AlterTopic("news", 0, {"retention_ms": None}),
        m.DeleteRecords(((news, 0, -1),)),
        q.ControlQueues(jobs, 0, "g", ControlChange(paused=True, key=b"k"), by="host-7"),
        q.PurgeQueues(jobs, 0, "g"),
        q.PurgeQueues(jobs, 0, "g", before=Offset(0)),
        m.DeleteTopic("jobs"),
    ):
        assert not world.admin.code(request), request
    assert not world.admin.code(ChangeSchedule(news, 0, "tick", len(BATCH), "@yearly"), BATCH)
    assert world.reader.code(m.DeleteTopic("news")) == DENIED
    assert not world.reader.code(m.ListOffsets(((news, 0, -1),)))
    entries = audit_entries(world)
    assert all(re.fullmatch("[a-z]+(-[a-z]+)*", action) for action, _, _ in entries)
    assert entries[-7:] == [
        ("create-topic", "jobs", "partitions=1, queues=true"),
        ("alter-topic", "news", "retention_ms=default"),
        ("delete-records", "news", "news/0=end"),
        ("pause-queues", "g", "topic=jobs, partition=0, key=k"),
        ("purge-queues", "g", "topic=jobs, partition=0"),
        ("delete-topic", "jobs", ""),
        ("put-schedule", "tick", "topic=news, cron=@yearly, zone=UTC"),
    ]


@pytest.mark.parametrize(
    ("grants", "is_denied"),
    [({"consume": ["results"]}, True), ({"publish": ["results"]}, True),
     ({"consume": ["results"], "publish": ["results"]}, False)],
)  # fmt: skip
def test_first_value_needs_read_and_write(grants: dict[str, list[str]], is_denied: bool) -> None:
    world = OwnershipFixture()
    request = PublishFirst(world.create("results", cleanup="compact"), 0, len(BATCH))
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", **grants)))))
    assert (world.reader.code(request, BATCH) == DENIED) == is_denied


def test_publisher_cannot_hide_a_message_from_a_foreign_group() -> None:
    world = OwnershipFixture()
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", publish=["news"])))))
    for group, code in (("audit", DENIED), ("reader", "")):
        request = PublishOnce(bytes(12), world.news, 0, len(BATCH), settled_for=(group,))
        assert world.reader.code(request, BATCH) == code


def test_hiding_a_message_from_undeclared_groups_needs_read() -> None:
    world = OwnershipFixture()
    topic = world.create("orders")
    assert not world.admin.change(Edit("grant", rules=tuple(map(record_of, expand("reader", publish=["orders"])))))
    for settled_for, code in (((), DENIED), (None, "")):
        request = PublishOnce(bytes(12), topic, 0, len(BATCH), settled_for=settled_for)
        assert world.reader.code(request, BATCH) == code
