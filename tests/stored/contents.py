"""The characteristic state of each feature level: a function that writes it, and one that checks and uses it.

A release runs the writers of its own level and all earlier ones, with its own SDK. Never change what a released writer
stores. From level 2 on, each writer runs twice: the topics ``snapshot-*`` are in the snapshots, and ``log-*`` only in
the log. The checks run shortly after the recording, by the node's clock.
"""

import asyncio
import json
import struct
import time
from collections import defaultdict
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from uuid import uuid4

import pytest

import corgi
from waiting import PATIENCE_S, eventually

MESSAGES = 300
KEYS = 7
DONE = 120  # messages that the group "worker" has handled
PREFIXES = ("snapshot", "log")
NAMED_PARTITIONS = 9  # more than the Paxos groups
FUTURE = datetime(2200, 1, 1, tzinfo=UTC)
PASSWORD = "stored-password"
GROUP = "workers"
OUTBOX_TOKEN = "0123456789abcdef01234567"
ISSUER = "https://login.invalid"  # never contacted, because the keys are in a file
PATIENT = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), PATIENCE_S)

_kafka_address = []  # the host and port of the running node


def node_settings(level, root):
    """``root`` is the folder that has the node's folder, and beside it the backup and the object store."""
    settings = {"node": 1, "snapshot_segments": 1} | ({"object_store": str(root / "objects")} if level >= 6 else {})
    return settings | ({"authentication": "required"} if level >= 3 else {})


def kafka_settings(level, address):
    """Return the settings of a listener for the state that only Kafka clients can write, and keep its address."""
    _kafka_address[:] = address.split(":")
    listener = {"kafka_listen": address, "kafka_security": "plaintext", "kafka_authentication": "off"}
    return listener if level >= 7 else {}


def identity_providers(level, root):
    """Return the node's identity providers, and write the file with their keys."""
    if level < 7:
        return []
    from identity_provider import AUDIENCE, rsa_key

    keys = root / "provider-keys.json"
    keys.write_text(json.dumps({"keys": [rsa_key(0).as_dict(private=False)]}))
    return [{"name": "corp", "issuer": ISSUER, "audiences": [AUDIENCE], "keys_file": str(keys)}]


def admin_url(address, level):
    return f"corgi://admin:{PASSWORD}@{address}" if level >= 3 else address


async def values_by_key(mq, topic, read="committed"):
    found = defaultdict(list)
    async for message in mq.replay(topic, read=read):
        found[(message.key or b"").decode()].append(message.value)
    return dict(found)


# Level 1: topics of each kind, an exactly-once consumer group and a transaction


async def write_level_1(mq):
    await mq.topics.create("numbers", partitions=3)
    await mq.topics.create("doubled", partitions=3, colocate_with="numbers")
    await mq.topics.create("newest", partitions=1, cleanup="compact")
    await mq.topics.create("fast", partitions=1, durability="memory")
    numbers = [(f"k{n % KEYS}", b"%d" % n) for n in range(MESSAGES)]
    (await mq.publish_many("numbers", numbers[:DONE])).raise_first()
    for number in range(20):
        await mq.publish("newest", b"%d" % number, key=f"k{number % 4}")
        await mq.publish("fast", b"%d" % number, headers={"number": b"%d" % number})
    await _double(mq, DONE)
    (await mq.publish_many("numbers", numbers[DONE:])).raise_first()
    async with mq.atomic() as tx:
        tx.publish("numbers", b"together", key="a")
        tx.publish("newest", b"together", key="a")


async def check_level_1(mq):
    numbers = {f"k{k}": [b"%d" % n for n in range(k, MESSAGES, KEYS)] for k in range(KEYS)}
    assert await values_by_key(mq, "numbers") == {**numbers, "a": [b"together"]}
    newest = {key: values[-1] for key, values in (await values_by_key(mq, "newest")).items()}
    assert newest == {"k0": b"16", "k1": b"17", "k2": b"18", "k3": b"19", "a": b"together"}
    topics = [topic.name for topic in await mq.topics.list() if not topic.name.startswith(PREFIXES)]
    assert topics == ["doubled", "fast", "newest", "numbers"]
    assert sum(map(len, (await values_by_key(mq, "doubled")).values())) == DONE

    await _double(mq, MESSAGES + 1 - DONE)
    doubled = {key: [b"%d" % (2 * int(value)) for value in values] for key, values in numbers.items()}
    assert await values_by_key(mq, "doubled") == {**doubled, "a": [b"together"]}
    assert (await mq.publish("newest", b"new", key="k1")).offset > 20


async def check_memory_topic(mq):
    """Check the messages that a data folder has, but a backup omits."""
    fast = [(message.value, message.headers) async for message in mq.replay("fast")]
    assert fast == [(b"%d" % n, (("number", b"%d" % n),)) for n in range(20)]


async def _double(mq, count):
    seen = set()
    stop = asyncio.Event()

    async def double(message):
        seen.add(message.value)
        if len(seen) == count:
            stop.set()
        value = message.value if message.value == b"together" else b"%d" % (2 * int(message.value))
        return [("doubled", value, message.key)]

    await mq.run(double, "numbers", group="worker", semantics="exactly_once", start="earliest", stop=stop)


# Level 2: queues with a backoff and a dead letter, delayed messages, and a topic with a spool


async def write_level_2(mq, prefix):
    inbox, later = f"{prefix}-inbox", f"{prefix}-later"
    await mq.topics.create(inbox, queues=True)
    for verdict, arguments in {"ack": (), "retry": ("30d",), "reject": ("unreadable",)}.items():
        await mq.publish(inbox, b"first", key=verdict)
        async with mq.queue(inbox, verdict, group=GROUP) as queue:
            getattr(await anext(queue), verdict)(*arguments)
        await mq.publish(inbox, b"second", key=verdict)
    await mq.topics.create(later, delays=True)
    await mq.publish(later, b"waiting", deliver_at=FUTURE)
    cancelled = await mq.publish(later, b"cancelled", deliver_at=FUTURE)
    await cancelled.cancel()
    await mq.topics.create(f"{prefix}-readings", availability="available")


async def check_level_2(mq, prefix):
    inbox, later = f"{prefix}-inbox", f"{prefix}-later"
    waiting = await mq.queues.describe(inbox, "retry", group=GROUP)
    assert (waiting.length, waiting.attempts) == (2, 1)
    assert waiting.not_before_ms > 0
    for key in ("ack", "reject"):
        async with mq.queue(inbox, key, group=GROUP) as queue:
            assert (await anext(queue)).value == b"second"
    assert await values_by_key(mq, f"{inbox}.dead.{GROUP}") == {"reject": [b"first"]}
    [timer] = (await mq.timers.list(later)).next
    assert timer.time == FUTURE
    await timer.cancel()
    assert (await mq.timers.list(later)).total == 0
    assert (await mq.topics.describe(f"{prefix}-readings")).config["availability"] == "available"


# Level 3: a job queue, a deduplication ID, a schedule, a named timer, a user and tokens


async def write_level_3(mq, prefix):
    jobs = f"{prefix}-jobs"
    await mq.topics.create(jobs, queues=True, priorities=3)
    await mq.publish(jobs, b"low", dedup_id="once", dedup_for="30d")
    await mq.publish(jobs, b"high", priority=2)
    await mq.publish(jobs, b"named", deliver_at=FUTURE, timer_id="named")
    await mq.schedules.put("leap-day", jobs, b"report", cron="0 3 29 2 *")
    await mq.users.add(prefix, password=PASSWORD, publish=jobs)
    await mq.topics.create(f"{prefix}-tokens")
    for name in ("valid", "revoked"):
        token = await mq.tokens.create(prefix, expires="30d")
        await mq.publish(f"{prefix}-tokens", token.secret, key=name)
    await mq.tokens.revoke(token.id)


async def check_level_3(mq, prefix):
    jobs = f"{prefix}-jobs"
    tokens = await values_by_key(mq, f"{prefix}-tokens")
    for login in ({"user": prefix, "password": PASSWORD}, {"token": tokens["valid"][0].decode()}):
        async with corgi.connect(mq.servers, **login, **PATIENT) as user:
            assert (await user.publish(jobs, b"again", dedup_id="once")).duplicate
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await user.publish("numbers", b"")
    with pytest.raises(corgi.CorgiError, match="authentication-failed"):
        await corgi.connect(mq.servers, token=tokens["revoked"][0].decode(), **PATIENT)
    async with mq.receiver(jobs, group=GROUP, prefetch=1, session_timeout=PATIENCE_S) as receiver:
        for value in (b"high", b"low"):
            message = await anext(receiver)
            assert message.value == value
            await message.ack()
    assert "named" in [timer.name for timer in (await mq.timers.list(jobs)).next]
    assert [(one.name, one.cron) for one in await mq.schedules.list(jobs)] == [("leap-day", "0 3 29 2 *")]


# Level 4: a timed lease, the redrive of SQS queues, owners, compacted transactions, and topic and cluster settings


async def write_level_4(mq, prefix):
    leased, receipts = f"{prefix}-leased", f"{prefix}-receipts"
    settings = {"queues": True, "keyless": True, "cleanup": "settled", "cleanup_groups": GROUP}
    dead = await mq.topics.create(f"{prefix}-redriven", **settings)
    await mq.topics.create(leased, **settings, redrive_topic=dead.name, redrive_attempts=9)
    await mq.publish(leased, b"job")
    [job] = await mq.leases.receive(leased, group=GROUP, lease="12h", wait="20s")
    await mq.leases.extend(leased, job.receipt, "11h")
    await mq.topics.create(receipts, timestamp_type="LogAppendTime", max_batch_bytes=16 * 2**20)
    await mq.publish(receipts, job.receipt, timestamp=1000)
    await mq.nodes.configure(transaction_timeout_max_ms=3_600_000)

    async def is_compacted():
        return (await values_by_key(mq, changes))["key"] == [b"new"]

    changes = f"{prefix}-changes"
    await mq.topics.create(changes, cleanup="compact", min_cleanable_dirty_ratio=0.01, max_compaction_lag_ms=1000)
    await mq.topics.create(f"{prefix}-spread", partitions=4)
    for value in (b"old", b"new"):
        async with mq.atomic() as tx:  # it has markers, because it spans Paxos groups
            tx.publish(changes, value, key="key")
            for partition in range(4):
                tx.publish(f"{prefix}-spread", value, partition=partition)
    await eventually(is_compacted)


async def check_level_4(mq, prefix):
    leased = f"{prefix}-leased"
    [receipt] = [message async for message in mq.replay(f"{prefix}-receipts")]
    assert receipt.timestamp > 1000
    assert (await mq.topics.describe(leased)).config["redrive_topic"] == f"{prefix}-redriven"
    assert int((await mq.nodes.settings())["transaction_timeout_max_ms"]) == 3_600_000
    assert [one.owner for one in await mq.schedules.list(f"{prefix}-jobs")] == ["admin"]
    assert await values_by_key(mq, f"{prefix}-changes") == {"key": [b"new"]}


async def check_receipt(mq, prefix, *, valid):
    """Use the stored receipt of level 4. From release 0.5.0 on, it is not valid in a restored cluster."""
    leased = f"{prefix}-leased"
    [receipt] = [message async for message in mq.replay(f"{prefix}-receipts")]
    [error] = await mq.leases.settle(leased, [corgi.Verdict(receipt.value.decode(), "retry", "1ms")])
    assert (error and error.code) == (None if valid else "not-delivered")
    if valid:
        [job] = await eventually(lambda: mq.leases.receive(leased, group=GROUP, lease="1h"))
        assert (job.message.value, job.attempt) == (b"job", 2)


# Level 5: a backoff, a lease and a deduplication ID in elapsed time, the term of a coordinator, and a chunk


async def write_level_5(mq, prefix):
    timed = f"{prefix}-timed"
    await mq.topics.create(timed, queues=True)
    for key in ("retried", "leased"):
        await mq.publish(timed, b"job", key=key, dedup_id=key, dedup_for="1h")
        [job] = await mq.leases.receive(timed, group=GROUP, lease="1h", wait="20s")
        if key == "retried":
            assert await mq.leases.settle(timed, [corgi.Verdict(job.receipt, "retry", "1h")]) == [None]
    claimed = f"{prefix}-claimed"
    await mq.topics.create(claimed, partitions=1)
    (await mq.publish_many(claimed, [b"first", b"second"])).raise_first()
    assert await _consume_one(mq, claimed) == b"first"

    async def chunks_written():
        return (await mq.status())[0].counters.get("chunks_written", 0)

    async def is_merged():
        return await chunks_written() > before

    before = await chunks_written()
    await mq.topics.create(f"{prefix}-chunked", partitions=1)
    for number in range(70):
        await mq.publish(f"{prefix}-chunked", b"%d" % number)
    await eventually(is_merged)


async def check_level_5(mq, prefix):
    timed = f"{prefix}-timed"
    assert (await mq.publish(timed, b"job", key="leased", dedup_id="leased")).duplicate
    assert await mq.leases.receive(timed, group=GROUP, lease="1h", wait="1s") == []
    waiting = await mq.queues.describe(timed, "retried", group=GROUP)
    assert waiting.not_before_ms - time.time_ns() / 1e6 == pytest.approx(3_600_000, abs=600_000)
    claimed = f"{prefix}-claimed"
    assert (await mq.groups.describe(claimed)).lag == 1
    assert await _consume_one(mq, claimed) == b"second"
    assert (await mq.groups.describe(claimed)).lag == 0
    assert await values_by_key(mq, f"{prefix}-chunked") == {"": [b"%d" % number for number in range(70)]}


# Level 6: an ownership record, an object with a table of blocks, both sides of a handover, and causes of settlements

BLOCKS = [bytes([number]) * 400_000 for number in range(3)] + [b"local"]


async def write_level_6(mq, prefix):
    async def remote_bytes():
        return (await mq.status())[0].counters["tiered_remote_bytes"]

    async def is_uploaded():
        return await remote_bytes() > before + 1_200_000

    before = await remote_bytes()
    await mq.topics.create(f"{prefix}-tiered", partitions=1)
    for value in BLOCKS:
        await mq.publish(f"{prefix}-tiered", value)
    await mq.topics.alter(f"{prefix}-tiered", local_retention_ms=0)
    await eventually(is_uploaded)
    await _write_handover(mq, prefix)
    await _write_settlements(mq, prefix)
    await _write_split_timer(mq, prefix)
    await mq.publish(f"{prefix}-split", b"freed", key="key", dedup_id="freed", dedup_for="30d")
    assert await mq.topics.free_dedup_id(f"{prefix}-split", "freed", key="key")
    await _write_end_notice(mq, prefix)


async def _write_end_notice(mq, prefix):
    ended = await mq.topics.create(f"{prefix}-ended", queues=True, keyless=True)
    await mq.topics.create(
        f"{prefix}-tasks", queues=True, cleanup="settled", cleanup_groups=GROUP, ended_topic=ended.name
    )
    await mq.publish(f"{prefix}-tasks", b"task", key="key")
    await mq.queues.purge_all(f"{prefix}-tasks", group=GROUP)


async def _write_split_timer(mq, prefix):
    from corgi.base.records import encode_batch
    from corgi.client.transport.requests import ask_for, route_of
    from corgi.wire.messages import Produce, ProduceReply

    await mq.topics.create(f"{prefix}-split", partitions=1, queues=True, delays=True)
    route = await route_of(mq._shell, f"{prefix}-split")
    headers = [("corgi-deliver-at", b"4102444800000")]
    batch = encode_batch([(b"key", value, headers, 1) for value in (b"first", b"second")])
    request = Produce(2, 10_000, ((route.topic, 0, len(batch)),))
    await ask_for(mq._shell, request, ProduceReply, group=route.groups[0], payload=(batch,))


async def _write_settlements(mq, prefix):
    """Store a purge, a traceback, a postponement, and a cancelled lease of a session that never leaves."""
    from corgi.client.consume.tracebacks import Reason
    from corgi.client.transport.requests import ask_for, route_of
    from corgi.wire.queue_messages import StillWorking, StillWorkingReply, Work, WorkReply

    topic = f"{prefix}-causes"
    await mq.topics.create(topic, partitions=1, queues=True)
    await mq.publish(topic, b"job", key="purged")
    await mq.groups.create(GROUP, topic)
    assert await mq.queues.purge(topic, "purged", group=GROUP) == 1
    await mq.publish(topic, b"job", key="postponed")
    async with mq.receiver(topic, group=GROUP) as receiver:
        [job] = await receiver.receive()
        await job.retry(0, reason=Reason.of("failed", "its traceback"))
        [job] = await receiver.receive()
        await job.postpone("1h")
    await mq.publish(topic, b"job", key="cancelled")
    route = await route_of(mq._shell, topic)
    lender = Work(**_lender_fields(route, prefix))
    await ask_for(mq._shell, lender, WorkReply, group=route.groups[0])
    await ask_for(
        mq._shell, StillWorking((), started=((lender.number, (2,)),)), StillWorkingReply, group=route.groups[0]
    )
    assert (await mq.jobs.cancel(f"{topic}/0@2", group=GROUP)).running


def _lender_fields(route, prefix):
    """Return an attach request that claims the third job. The SDK does not know this worker, so it never stops it."""
    return {
        "number": 1_000_000 + PREFIXES.index(prefix), "topic": route.topic, "partition": 0, "group": GROUP,
        "worker": "lender", "room": 0, "queue": None, "held": (2,), "session_ms": 3_600_000, "unordered": True,
        "delegated": True,
    }  # fmt: skip


async def _check_settlements(mq, prefix):
    topic = f"{prefix}-causes"
    events = mq.events(topic, kinds=("purged", "postponed", "cancelled"), start="earliest", follow=False)
    assert [(place.offset, event.kind) async for place, event in events] == [
        (0, "purged"), (1, "postponed"), (2, "cancelled")
    ]  # fmt: skip
    assert (await mq.queues.stats(topic, group=GROUP)).waiting == 1


async def _write_handover(mq, prefix):
    """Store a frozen topic, a promoted one, and a copy with early progress and a consumer group of its own."""
    from corgi.base.records import encode_batch
    from corgi.mirror.target import Target, Write

    package = "corgi.base.mirroring" if find_spec("corgi.base.mirroring") else "corgi.base"  # it is new in 0.12.0
    job_state, mirrors = import_module(f"{package}.job_state"), import_module(f"{package}.mirrors")
    target, batch = Target(mq._shell), encode_batch([(None, b"copied", (), 1)])
    await mq.topics.create(f"{prefix}-frozen", partitions=1)
    await mq.publish(f"{prefix}-frozen", b"before")
    await target.alter(f"{prefix}-frozen", 0, {"freeze": "frozen", "freeze_for": "successor"})
    link = {"mirror": "following", "mirror_source": "corgi://primary:1", "mirror_groups": "selected"}
    link["label.mirror_primary_groups"] = "none"
    for name in (f"{prefix}-promoted", f"{prefix}-standby"):
        await target.create(name, 1, link | {"queues": "true", "keyless": "true"}, -1)
        copy = (await target.topics())[name]
        entry = mirrors.MirrorEntry(copy.topic, 0, 0, len(batch))
        assert await target.write([Write(copy.groups[0], entry, batch)]) == [None]
        early = job_state.JobEntry(
            copy.topic, 0, 0, 1, (job_state.Progress("selected", 0, 1, None),), results="missing"
        )
        assert await target.write_jobs(copy.groups[0], [early]) == [None]
    await mq.groups.create("own", f"{prefix}-standby")
    await mq.queues.pause(f"{prefix}-standby", group="own")
    await target.alter(f"{prefix}-promoted", 0, {"mirror": "promoted", "label.mirror_handover": "pending"})
    await mq.publish(f"{prefix}-promoted", b"after")


async def _check_handover(mq, prefix):
    from corgi.mirror.target import Target

    with pytest.raises(corgi.CorgiError, match="topic-frozen"):
        await mq.publish(f"{prefix}-frozen", b"after")
    target = Target(mq._shell)
    topics = await target.topics()
    promoted = topics[f"{prefix}-promoted"]
    assert promoted.config["label.mirror_handover"] == "pending"
    assert await target.promoted_ends([promoted]) == {(promoted.name, 0): 1}
    [standby] = (await target.describe([(topics[f"{prefix}-standby"], 0)])).values()
    assert standby.own_groups == ("own",)
    assert standby.early_jobs_ms >= 0


async def check_level_6(mq, prefix):
    from corgi.client.admin.object_store import verify_store

    await _check_handover(mq, prefix)
    await _check_settlements(mq, prefix)
    assert not await mq.topics.free_dedup_id(f"{prefix}-split", "freed", key="key")
    assert (await mq.topics.describe(f"{prefix}-tasks")).config["ended_topic"] == f"{prefix}-ended"
    assert [notice.header("corgi-ended") async for notice in mq.replay(f"{prefix}-ended")] == [b"purged"]
    delayed = await mq.jobs.list(f"{prefix}-split", group=GROUP, state="delayed")
    assert [job.message.value for job in delayed.items] == [b"first", b"second"]
    assert await values_by_key(mq, f"{prefix}-tiered") == {"": BLOCKS}
    reports = await verify_store(mq._shell, checksums=True, progress=lambda *_: None)
    assert {(one.standing, one.bad) for one in reports.values() if one.remote_bytes} == {("owned", ())}


async def write_level_7(mq, prefix):
    from corgi.client.transport.requests import route_of
    from corgi.wire.transaction_messages import Acknowledgement
    from queue_transaction_support import OpenTransaction, aborted

    topic = f"{prefix}-transacted"
    await mq.topics.create(topic, partitions=1, queues=True)
    await mq.publish(topic, b"acknowledged", key="key")
    await aborted(mq, topic, b"key")
    await mq.groups.create(GROUP, topic)
    committed = OpenTransaction(mq)
    first = Acknowledgement(GROUP, (await route_of(mq._shell, topic)).topic, 0, 0)
    await committed.publish(topic, b"key", value=b"committed", acknowledgements=(first,))
    await committed.commit()
    await OpenTransaction(mq, life_s=900).publish(topic, b"key", value=b"open")
    await mq.topics.create(f"{prefix}-named", partitions=NAMED_PARTITIONS, delays=True)
    assert not any(timer.duplicate for timer in await _name_timer_in_each_partition(mq, f"{prefix}-named"))
    for partition in range(NAMED_PARTITIONS):
        await mq.prepare(f"{prefix}-named", b"", producer=prefix, partition=partition, id=f"{prefix}-same")
    await mq.topics.create(f"{prefix}-limited", partitions=1, max_bytes=2**30)
    await _write_results(mq, f"{prefix}-submitted")
    await mq.topics.create(f"{prefix}-replaced", partitions=1)
    for delay in ("3000d", "3001d"):
        async with mq.atomic() as tx:
            tx.publish(f"{prefix}-replaced", delay, key="key")
            tx.publish(f"{prefix}-replaced", b"", key="key", delay=delay, timer_id="name", replace=True)
    await mq.topics.create(f"{prefix}-labelled", partitions=1, queues=True, cleanup="settled", cleanup_groups=GROUP)
    await mq.topics.create(f"{prefix}-labelled-ended", partitions=1, **{"label.notices_of": f"{prefix}-labelled"})
    await mq.publish(f"{prefix}-labelled", b"cancelled", key="key")
    await mq.jobs.cancel(f"{prefix}-labelled/0@0", group=GROUP)
    producer_id, _ = await _init_kafka_producer(f"{prefix}-resumed", -1, -1)
    assert await _init_kafka_producer(f"{prefix}-resumed", producer_id, 0) == (producer_id, 1)
    await mq.topics.create(f"{prefix}-producer-id", partitions=1)
    await mq.publish(f"{prefix}-producer-id", str(producer_id))
    await _write_filter(mq, f"{prefix}-filtered")
    await _write_outside_state(mq, prefix)
    await eventually(lambda: _share_heartbeat(f"{prefix}-sharing", epoch=0))


async def check_level_7(mq, prefix):
    await _check_share_roster(mq, f"{prefix}-sharing")
    topic = f"{prefix}-transacted"
    assert [(await mq.queues.stats(topic, group=group)).ready for group in (GROUP, "new")] == [1, 2]
    assert [message.value for message in await mq.queues.peek(topic, "key", group=GROUP)] == [b"committed"]
    assert [one.id for one in await mq.transactions()].count(f"{prefix}-same") == NAMED_PARTITIONS
    assert (await mq.timers.list(f"{prefix}-named")).total == NAMED_PARTITIONS
    assert all(timer.duplicate for timer in await _name_timer_in_each_partition(mq, f"{prefix}-named"))
    assert [timer.name for timer in (await mq.timers.list(f"{prefix}-replaced")).next] == ["name"]
    assert [message.value async for message in mq.replay(f"{prefix}-replaced")] == [b"3000d", b"3001d"]
    assert (await mq.topics.describe(f"{prefix}-limited")).config["max_bytes"] == str(2**30)
    assert (await mq.topics.describe(f"{prefix}-labelled-ended")).config["label.notices_of"] == f"{prefix}-labelled"
    assert [notice.value async for notice in mq.replay(f"{prefix}-labelled-ended")] == [b"cancelled"]
    [producer_id] = [int(message.value) async for message in mq.replay(f"{prefix}-producer-id")]
    assert await _init_kafka_producer(f"{prefix}-resumed", producer_id, 0) == (producer_id, 1)
    assert await mq.groups.get_filter(GROUP, f"{prefix}-filtered") == {"type": ["other"]}
    assert [job.value for job in await mq.queues.peek(f"{prefix}-filtered", "key", group=GROUP)] == [b"paid"]
    await _check_outside_state(mq, prefix)
    await _check_results(mq, f"{prefix}-submitted")


async def _write_filter(mq, topic):
    """Leave one job that only an earlier filter has matched, so that it stays only if it is not examined again."""

    async def is_examined():
        return (await mq.queues.stats(topic, group=GROUP)).ready == 1

    await mq.topics.create(topic, partitions=1, queues=True)
    await mq.groups.set_filter(GROUP, topic, {"type": "paid"})
    for kind in (b"paid", b"new"):
        await mq.publish(topic, kind, key="key", headers={"type": kind})
    await eventually(is_examined)
    await mq.groups.set_filter(GROUP, topic, {"type": "other"})


async def _write_results(mq, topic):
    """Store a batch with a result and progress. The topic also keeps the batch's ID."""

    def handle(message):
        message.progress(50)
        return message.value.upper()

    await mq.topics.create(topic, queues=True, results="3600d", results_group=GROUP)
    stop = asyncio.Event()
    worker = asyncio.create_task(mq.run(handle, topic, group=GROUP, results=True, stop=stop))
    batch = await mq.submit_batch(topic, [("key", b"job")])
    await batch.result()
    await mq.get(f"{topic}.results", batch.jobs[0].rpartition("~")[2] + "/progress", wait="1m")
    stop.set()
    await worker
    await mq.publish(topic, batch.id, key="batch")


async def _check_results(mq, topic):
    result = await mq.batch((await mq.get(topic, "batch")).value.decode()).result()
    job = mq.job(result.jobs[0])
    assert (result.failed, await job.result(), (await job.status()).progress) == ({}, b"JOB", 50)


def _long_subject(prefix):
    return f"{prefix}-f81d4fae-7dec-11d0-a765-00a0c91e6bf6"


def _connect_as_subject(mq, prefix):
    """Log in as a member of the provider's group ``prefix``."""
    from identity_provider import AUDIENCE, signed

    expires = time.time_ns() // 10**9 + 3600
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": _long_subject(prefix), "groups": [prefix], "exp": expires}
    return corgi.connect(mq.servers, token=signed(claims), name="subject", **PATIENT)


async def _write_outside_state(mq, prefix):
    """Store a schedule that a subject has put with a group's rights, and a dead-letter topic with a group's label."""
    topic, subject = f"{prefix}-outside", f"oidc:corp:user:{_long_subject(prefix)}"
    await mq.topics.create(topic, partitions=1, queues=True)
    await mq.users.add(f"oidc:corp:group:{prefix}", publish=topic)
    await mq.users.add(subject, consume=topic)
    async with _connect_as_subject(mq, prefix) as member:
        await member.schedules.put("leap-day", topic, b"report", key="report", cron="0 3 29 2 *")
        await member.publish(topic, b"rejected", key="key")
        async with member.queue(topic, "key", group=f"{subject}.mail") as queue:
            (await anext(queue)).reject("unreadable")


async def _check_outside_state(mq, prefix):
    from corgi.base.topics.part_names import dead_topic

    topic, subject = f"{prefix}-outside", f"oidc:corp:user:{_long_subject(prefix)}"
    dead = dead_topic(topic, f"{subject}.mail")
    async with _connect_as_subject(mq, prefix) as member:
        assert (await member.topics.describe(dead)).config["label.letters_group"] == f"{subject}.mail"
        assert await values_by_key(member, dead) == {"key": [b"rejected"]}
    [schedule] = await mq.schedules.list(topic)
    assert schedule.owner == f"oidc:corp:group:{prefix}"
    assert not schedule.suspended
    await mq.users.lock_out(subject)
    [schedule] = await mq.schedules.list(topic)
    assert subject in schedule.suspended
    await mq.users.unlock(subject)


async def _init_kafka_producer(name, producer_id, epoch):
    """Send version 4 of InitProducerId, and return the producer's ID and epoch."""
    header = struct.pack(">hhihB", 22, 4, 1, 0, 0)
    request = header + bytes([len(name) + 1]) + name.encode() + struct.pack(">iqhB", 60_000, producer_id, epoch, 0)
    response = struct.Struct(">iiBihqhB")
    reader, writer = await asyncio.open_connection(*_kafka_address)
    with closing(writer):
        writer.write(len(request).to_bytes(4) + request)
        received = await asyncio.wait_for(reader.readexactly(response.size), PATIENCE_S)
    *_, error, producer_id, epoch, _ = response.unpack(received)
    assert error == 0
    return producer_id, epoch


async def _share_heartbeat(group, epoch):
    """Send version 1 of ShareGroupHeartbeat for the member "one", and return whether it has succeeded."""
    header = struct.pack(">hhihB", 76, 1, 1, 0, 0)
    request = header + bytes([len(group) + 1]) + group.encode() + b"\x04one" + struct.pack(">iBBB", epoch, 0, 1, 0)
    response = struct.Struct(">iiBih")
    reader, writer = await asyncio.open_connection(*_kafka_address)
    with closing(writer):
        writer.write(len(request).to_bytes(4) + request)
        received = await asyncio.wait_for(reader.readexactly(response.size), PATIENCE_S)
    return response.unpack(received)[-1] == 0


async def _check_share_roster(mq, group):
    """The roster is not listed as a group, and nothing remains once its member has left."""
    assert all(one.name.isprintable() for one in await mq.groups.list())
    await eventually(lambda: _share_heartbeat(group, epoch=-1))
    with pytest.raises(corgi.CorgiError) as refused:
        await mq.groups.delete(group)
    assert refused.value.code == "unknown-group"


async def _name_timer_in_each_partition(mq, topic):
    partitions = range(NAMED_PARTITIONS)
    return [await mq.publish(topic, b"", partition=one, deliver_at=FUTURE, timer_id="same") for one in partitions]


async def _consume_one(mq, topic):
    """Acknowledge one message as a new member of the consumer group that has the topic's name."""
    async with asyncio.timeout(PATIENCE_S), mq.subscribe(topic, group=topic, start="earliest") as messages:
        message = await anext(messages)
        async with message:
            return message.value


# Level 8: timed leases that are unordered or a last attempt, and a job that was deleted before its group existed


async def _group_config_request(key, version, group, rest):
    return await _config_request(key, version, 32, group, rest)


async def _config_request(key, version, kind, name, rest):
    """Send a Kafka request about the settings of one group or topic, and return the response."""
    request = struct.pack(">hhihibh", key, version, 1, 0, 1, kind, len(name)) + name.encode() + rest
    reader, writer = await asyncio.open_connection(*_kafka_address)
    with closing(writer):
        writer.write(len(request).to_bytes(4) + request)
        async with asyncio.timeout(PATIENCE_S):
            return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


async def _write_moved_share_settings(mq, name):
    """Set one with IncrementalAlterConfigs, and then make the group a consumer group."""
    await _group_config_request(44, 0, name, b"\0\0\0\1\0\x17share.auto.offset.reset\0\0\x10by_duration:PT7H\0")
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"message")
    async with mq.subscribe(name, group=name, start="earliest") as messages:
        await anext(messages)


async def _write_continued_job(mq, topic):
    """Store the copy of a retried job that does not match its filter. Another topic keeps the job's ID."""
    cleanup = {"cleanup": "settled", "cleanup_groups": [GROUP, "audit"], "results_group": GROUP}
    await mq.topics.create(topic, partitions=1, queues=True, results="3600d", **cleanup)
    job = await mq.submit(topic, b"job", key="key")
    await mq.run(lambda message: message.reject(), topic, group=GROUP, until_idle=True)
    await mq.groups.set_filter(GROUP, topic, {"type": "other"})
    await mq.dead_letters(topic, group=GROUP).retry()
    await mq.topics.create(f"{topic}-id", partitions=1)
    await mq.publish(f"{topic}-id", job.id)


async def _write_reused_name(mq, topic):
    """Delete a message at the offset of an earlier topic's job. Another topic keeps that job's ID."""
    await mq.topics.create(topic, partitions=1, queues=True, results="3600d")
    job = await mq.submit(topic, b"job", key="key")
    await mq.topics.delete(topic)
    await mq.topics.create(topic, partitions=1, queues=True, results="3600d")
    await mq.publish(topic, b"other", key="key")
    await mq.topics.trim(topic, before={0: 1})
    await mq.topics.create(f"{topic}-id", partitions=1)
    await mq.publish(f"{topic}-id", job.id)


async def _write_moved_schedule(mq, topic):
    """Move a schedule to another partition, and delete a consumer group of its topic."""
    await mq.topics.create(topic, partitions=2, queues=True)
    for key in ("a", "d"):
        await mq.schedules.put("moved", topic, b"report", key=key, cron="0 3 29 2 *")
    await mq.groups.create(topic, topic)
    await mq.groups.delete(topic)


async def write_level_8(mq, prefix):
    await _write_moved_schedule(mq, f"{prefix}-moved")
    await _write_moved_share_settings(mq, f"{prefix}-both-kinds")
    flagged, trimmed, names = f"{prefix}-flagged", f"{prefix}-trimmed", f"{prefix}-job-names"
    await mq.topics.create(flagged, partitions=1, queues=True)
    await mq.queues.configure(flagged, group=GROUP, key_concurrency=2)
    await mq.topics.create(names, partitions=1)
    for attempts in (2, 1):
        await mq.publish(flagged, b"job", key="key")
        [leased] = await mq.leases.receive(flagged, group=GROUP, lease="12h", attempts=attempts)
        await mq.publish(names, leased.receipt)
    await mq.queues.configure(flagged, group=GROUP, key_concurrency=1)
    await mq.topics.create(trimmed, partitions=1, queues=True, results="3600d", results_group=GROUP)
    job = await mq.submit(trimmed, b"job", key="key")
    await mq.topics.trim(trimmed, before={0: 1})
    await mq.publish(names, job.id)
    await _write_continued_job(mq, f"{prefix}-continued")
    await _write_reused_name(mq, f"{prefix}-reused")


async def check_level_8(mq, prefix):
    assert [one.key for one in await mq.schedules.list(f"{prefix}-moved")] == [b"d"]
    assert f"{prefix}-moved" not in [one.name for one in await mq.groups.list()]
    described = await _group_config_request(32, 1, f"{prefix}-both-kinds", struct.pack(">i?", -1, False))
    assert b"by_duration:PT7H" in described
    flagged = f"{prefix}-flagged"
    receipt, _, job_id = [message.value.decode() async for message in mq.replay(f"{prefix}-job-names")]
    assert (await mq.queues.stats(flagged, group=GROUP)).running == 2
    [error] = await mq.leases.settle(flagged, [corgi.Verdict(receipt, "retry", 0)])
    assert error is None or error.code == "not-delivered"  # a restored cluster refuses the receipt
    assert await mq.leases.receive(flagged, group=GROUP, wait="1s") == []
    await mq.groups.create(GROUP, f"{prefix}-trimmed")
    await mq.groups.reset(GROUP, f"{prefix}-trimmed", to="latest")
    assert (await mq.job(job_id).status()).state == "expired"
    [earlier] = [message.value.decode() async for message in mq.replay(f"{prefix}-reused-id")]
    assert (await mq.job(earlier).status()).state == "result_expired"
    [continued] = [message.value.decode() async for message in mq.replay(f"{prefix}-continued-id")]
    assert (await mq.job(continued).status()).state == "ready"
    assert (await mq.queues.stats(f"{prefix}-continued", group="audit")).ready == 1


async def _write_partitioned_topic(mq, topic):
    """Create a topic with a partitioner, and give it a setting that only DescribeConfigs reports."""
    await mq.topics.create(topic, partitions=12, queues=True, partitioner="crc32")
    await mq.publish(topic, b"job", key="grace")
    await _config_request(44, 0, 2, topic, b"\0\0\0\1\0\x16message.format.version\0\0\x072.8-IV1\0")


async def _check_partitioned_topic(mq, topic):
    assert (await mq.publish(topic, b"job", key="grace")).partition == 3
    assert b"2.8-IV1" in await _config_request(32, 1, 2, topic, struct.pack(">i?", -1, False))


async def _write_kafka_offsets(mq, name):
    """Stage an offset in a transaction that stays open, and supersede it by a plain commit of -2."""
    await mq.topics.create(name, partitions=1)
    text = len(name).to_bytes(2) + name.encode()
    producer = struct.pack(">qh", *await _init_kafka_producer(name, -1, -1))

    def offsets(offset):
        return b"\0\0\0\1" + text + struct.pack(">iiqh", 1, 0, offset, 0)

    add_offsets, stage = text + producer + text, text + text + producer + offsets(5)
    commit = text + struct.pack(">ihq", -1, 0, -1) + offsets(-2)
    for key, version, body in ((25, 0, add_offsets), (28, 0, stage), (8, 2, commit)):
        await eventually(partial(_kafka_response_ends_with, key, version, body, b"\0\0"))


async def _check_kafka_offsets(mq, name):
    text = len(name).to_bytes(2) + name.encode()
    fetch = text + b"\0\0\0\1" + text + struct.pack(">ii", 1, 0)
    await eventually(partial(_kafka_response_ends_with, 9, 1, fetch, struct.pack(">qhh", -2, 0, 0)))
    assert [unit.checkpoint for unit in (await mq.groups.describe(name)).units] == [-1]


async def _kafka_response_ends_with(key, version, body, ending):
    request = struct.pack(">hhih", key, version, 1, 0) + body
    reader, writer = await asyncio.open_connection(*_kafka_address)
    with closing(writer):
        writer.write(len(request).to_bytes(4) + request)
        async with asyncio.timeout(PATIENCE_S):
            size = int.from_bytes(await reader.readexactly(4))
            return (await reader.readexactly(size)).endswith(ending)


async def _write_group_with_member(mq, name):
    """Write records with a shared subscription, and the times of a commit and of the member's departure."""
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"first")
    async with asyncio.timeout(PATIENCE_S), mq.subscribe(name, group=name, start="earliest") as messages:
        (await anext(messages)).ack()


async def _check_group_with_member(mq, name):
    assert [unit.checkpoint for unit in (await mq.groups.describe(name)).units] == [1]
    assert name not in await mq.groups.idle("1d")


async def _write_protected_group(mq, topic):
    """Let a job become the dead letter of a consumer group that has not started, and publish another."""
    letters = {"queue_dead_letters": True, "queue_dead_letters_before_start": True}
    await mq.topics.create(topic, partitions=1, queues=True, results="3600d", results_group=topic, **letters)
    await mq.topics.alter(topic, queue_messages_max=1)
    await mq.publish_many(topic, [("a", b"pushed out"), ("a", b"waiting")])
    await eventually(partial(_has_letter, mq, topic))


async def _has_letter(mq, topic):
    if f"{topic}.dead.{topic}" not in [one.name for one in await mq.topics.list()]:
        return False
    return [letter.value async for letter in mq.dead_letters(topic, group=topic).unresolved()] == [b"pushed out"]


async def _check_protected_group(mq, topic):
    assert (await mq.topics.describe(topic)).config["queue_dead_letters_before_start"] == "true"
    assert await _has_letter(mq, topic)
    totals = await mq.run(lambda _: None, topic, group=topic, results=True, start="latest", until_idle=True)
    assert totals.handled == 0


async def _write_resets(mq, group):
    """Reset a cursor and a settled set, which then have the numbers of those resets."""
    for topic, queues in ((f"{group}-events", False), (f"{group}-jobs", True)):
        await mq.topics.create(topic, partitions=1, queues=queues)
        (await mq.publish_many(topic, [("key", b"first"), ("key", b"second")])).raise_first()
        await mq.run(lambda _: None, topic, group=group, start="earliest", until_idle=True)
        await mq.groups.reset(group, topic, 1)


async def _check_resets(mq, group):
    for topic in (f"{group}-events", f"{group}-jobs"):
        assert (await mq.run(lambda _: None, topic, group=group, until_idle=True)).handled == 1
        await mq.groups.reset(group, topic, 0)
        assert (await mq.run(lambda _: None, topic, group=group, until_idle=True)).handled == 2


async def _write_outbox_job(mq, topic):
    """Store a job and record its offset, as the relay of an outbox does."""
    from corgi._internal import prepared_messages_of, record_outbox_jobs
    from corgi.client.results.submitting import with_token

    await mq.topics.create(topic, kind="jobs", results="3600d", partitions=2)
    await mq.publish(topic, b"job", headers=with_token([], OUTBOX_TOKEN.encode()), partition=1)
    await record_outbox_jobs(mq, await prepared_messages_of(mq).route(topic), 1, [OUTBOX_TOKEN.encode()])


async def _write_endings(mq, topic):
    """End jobs in three ways, and publish their IDs to a second topic."""
    await mq.topics.create(topic, partitions=1, queues=True, keyless=True, results="3600d", results_group=topic)
    await mq.topics.create(f"{topic}-ids", partitions=1, retention_ms=-1)
    jobs = [await mq.submit(topic, b"") for _ in range(3)]
    await jobs[2].cancel()
    await mq.topics.trim(topic, before={0: 1})
    await mq.run(lambda _: None, topic, group=topic, results=False, until_idle=True)
    await mq.publish(f"{topic}-ids", " ".join([job.id for job in jobs]))


async def _check_endings(mq, topic):
    [ids] = [message.value.decode().split() async for message in mq.replay(f"{topic}-ids")]
    assert [(await mq.job(id_).status()).state for id_ in ids] == ["expired", "no_result", "cancelled"]


def _flow_app(mq, name, prices):
    """Return an app and its flow, whose step and child each take one of the prices."""
    app = corgi.App(name, connection=corgi.connect(mq.servers, user="admin", password=PASSWORD, **PATIENT))

    @app.job()
    async def price() -> int:
        return prices.pop(0)

    @app.job()
    async def order(job: corgi.Context) -> list[int]:
        stored = await job.step("stored", prices.pop, 0, returns=int)
        called = await job.call("called", price)
        sent = await job.wait_for("sent", int, timeout=None)
        return [stored, called, sent, await job.wait_for("awaited", int, timeout=None)]

    return app, order


@asynccontextmanager
async def _working(app):
    stop = asyncio.Event()
    worker = asyncio.create_task(app.run(stop=stop))
    try:
        yield
    finally:
        stop.set()
        await worker
        await (await app.client()).close()


async def _write_flow(mq, name):
    """Leave a flow waiting, with a step's value, a child's result and a sent value."""

    async def is_waiting():
        status = await job.status()
        return status.state == "waiting" and status.steps[-1].name == "awaited"

    app, order = _flow_app(mq, name, [1, 2])
    await mq.topics.create(f"{name}-ids", partitions=1, retention_ms=-1)
    async with _working(app):
        job = await order.submit()
        await job.send("sent", 3)
        await eventually(is_waiting)
    await mq.publish(f"{name}-ids", job.id)


async def _check_flow(mq, name):
    [job_id] = [message.value.decode() async for message in mq.replay(f"{name}-ids")]
    app, order = _flow_app(mq, name, [])
    async with _working(app):
        assert await order.job(job_id).send("awaited", 4)
        assert await order.job(job_id).result(PATIENCE_S) == [1, 2, 3, 4]


async def _write_unique_jobs(mq, topic):
    await mq.topics.create(topic, partitions=1, queues=True, keyless=True, results="3600d", results_group=topic)
    await mq.submit(topic, b"", unique="waiting")


async def _check_unique_jobs(mq, topic):
    assert (await mq.submit(topic, b"", unique="waiting")).duplicate


async def _write_old_password(mq, user):
    await mq.users.add(user, password="old")
    await mq.users.set_password(user, PASSWORD, keep_old=True)


async def _check_old_password(mq, user):
    for password in ("old", PASSWORD):
        async with corgi.connect(mq.servers, user=user, password=password, **PATIENT) as client:
            assert (await client.whoami()).user == user


async def write_level_9(mq, prefix):
    await _write_old_password(mq, f"{prefix}-rotating")
    await _write_unique_jobs(mq, f"{prefix}-unique")
    await _write_flow(mq, f"{prefix}-flow")
    await _write_endings(mq, f"{prefix}-endings")
    await _write_outbox_job(mq, f"{prefix}-outbox")
    await _write_resets(mq, f"{prefix}-reset")
    await _write_protected_group(mq, f"{prefix}-protected")
    await _write_group_with_member(mq, f"{prefix}-left")
    await _write_partitioned_topic(mq, f"{prefix}-crc32")
    await _write_kafka_offsets(mq, f"{prefix}-kafka-offsets")
    await mq.nodes.configure(transactional_id_expiry_ms=3_600 * 86_400_000)


async def check_level_9(mq, prefix):
    await _check_old_password(mq, f"{prefix}-rotating")
    await _check_unique_jobs(mq, f"{prefix}-unique")
    assert (await mq.job(f"{prefix}-outbox~{OUTBOX_TOKEN}").status()).state == "ready"
    await _check_endings(mq, f"{prefix}-endings")
    await _check_flow(mq, f"{prefix}-flow")
    await _check_resets(mq, f"{prefix}-reset")
    await _check_protected_group(mq, f"{prefix}-protected")
    await _check_group_with_member(mq, f"{prefix}-left")
    await _check_partitioned_topic(mq, f"{prefix}-crc32")
    await _check_kafka_offsets(mq, f"{prefix}-kafka-offsets")
    assert (await mq.nodes.settings())["transactional_id_expiry_ms"] == 3_600 * 86_400_000


async def write_level_10(mq, prefix):
    """Write the records of level 10, which has none."""


async def check_level_10(mq, prefix):
    """Check and use what ``write_level_10`` stored."""


async def _deploy(mq, name, **options):
    app = corgi.App(name)
    app.job("export", **options)(_export)
    await app.run(mq, until_idle=True)


async def _export() -> None: ...


async def _write_declaration(mq, name):
    await _deploy(mq, name, concurrency=8, rate="10/s", schedule="0 3 29 2 *")
    await mq.queues.configure(f"{name}.export", group="workers", rate="1/s")
    await mq.queues.configure(f"{name}.export", group="workers", key="premium", key_concurrency=4)


async def _check_declaration(mq, name):
    await _deploy(mq, name, concurrency=1)
    controls = await mq.queues.controls(f"{name}.export", group="workers")
    assert (controls.concurrency, controls.rate, await mq.schedules.list(f"{name}.export")) == (1, "1/s", [])
    assert controls.key_limits == (corgi.KeyLimits(b"premium", 4, None),)


async def _check_result_types(mq, topic):
    route = await import_module("corgi.client.transport.requests").route_of(mq._shell, topic)
    messages = import_module("corgi.wire.declaration_messages")
    request = messages.ListResultTypes(route.topic, 0, "workers")
    ask_for = import_module("corgi.client.transport.requests").ask_for
    reply = await ask_for(mq._shell, request, messages.ListResultTypesReply, group=int(route.groups[0]))
    assert len(reply.types) == 1


def _remind(mq, topic, key):
    return mq.publish(topic, b"", key=key, partition=0, deliver_at=datetime(2100, 1, 1, tzinfo=UTC), timer_id="remind")


async def _write_keyed_timers(mq, topic):
    await mq.topics.create(topic, delays=True)
    for key in "ab":
        await _remind(mq, topic, key)


async def _check_keyed_timers(mq, topic):
    assert [(await _remind(mq, topic, key)).duplicate for key in "abc"] == [True, True, False]
    await mq.timers.cancel("remind", topic=topic)
    assert (await mq.timers.list(topic)).total == 0


def _deciding_app(mq, name, prices):
    """Return an app and its flow, whose step fails without prices."""
    app = corgi.App(name, connection=corgi.connect(mq.servers, user="admin", password=PASSWORD, **PATIENT))

    @app.job()
    async def order(job: corgi.Context) -> list[int | str]:
        try:
            price = await job.step("price", prices.pop, returns=int)
        except IndexError as error:
            price = str(error)
        winner, _ = await job.race("race", lost=job.wait_for("lost", int, timeout=None), won=job.sleep("won", 0))
        return [price, winner, await job.wait_for("awaited", int, timeout=None)]

    return app, order


async def _write_decisions(mq, name):
    """Leave a flow waiting, with a caught failure, a cancelled wait and a value that is set aside."""

    async def has_set_aside():
        return "set_aside" in [step.state for step in (await job.status()).steps]

    app, order = _deciding_app(mq, name, [])
    await mq.topics.create(f"{name}-ids", partitions=1, retention_ms=-1)
    async with _working(app):
        job = await order.submit()
        await job.send("awaited", "four")
        await eventually(has_set_aside)
    await mq.publish(f"{name}-ids", job.id)


async def _check_decisions(mq, name):
    [job_id] = [message.value.decode() async for message in mq.replay(f"{name}-ids")]
    app, order = _deciding_app(mq, name, [1])
    async with _working(app):
        assert [await order.job(job_id).send(wait, 4) for wait in ("lost", "awaited")] == [False, True]
        assert await order.job(job_id).result(PATIENCE_S) == ["pop from empty list", "won", 4]


def _business_app(mq, name, undone):
    """Return an app and its flow, which has a patch, a mailbox and a saga in its second life."""
    app = corgi.App(name, connection=corgi.connect(mq.servers, user="admin", password=PASSWORD, **PATIENT))

    @app.job(continues=True)
    async def book(seat: str, job: corgi.Context) -> None:
        if not seat and await job.patched("seats"):
            await job.continue_as_new("window")
        async with job.saga() as saga:
            async for change in job.receive("changes", str):
                await saga.step(change, str.upper, f"{seat} {change}", undo=undone.append, returns=str)

    return app, book


async def _until_step(job, name):
    async def has_step():
        return name in [step.name for step in (await job.status()).steps]

    await eventually(has_step)


async def _write_saga(mq, name):
    app, book = _business_app(mq, name, [])
    async with _working(app):
        job = await book.submit("", name="trip")
        await job.send("changes", "first", dedup_id="1")
        await _until_step(job, "changes #2")


async def _check_saga(mq, name):
    app, book = _business_app(mq, name, undone := [])
    async with _working(app):
        job = book.named("trip")
        assert await job.send("changes", "repeated", dedup_id="1")
        assert await job.send("changes", "second", dedup_id="2")
        await _until_step(job, "second")
        assert await job.cancel()
        with suppress(corgi.JobFailed):
            await job.result(PATIENCE_S)
        assert ((await job.status()).state, undone) == ("cancelled", ["window second", "window first"])


def _submit_named(mq, topic, name, **options):
    return mq.submit(topic, b"", name=name, **options)


async def _write_names(mq, topic):
    await mq.topics.create(topic, kind="tasks", partitions=2, retention_ms=-1)
    await _submit_named(mq, topic, "ready", partition=0)
    await _submit_named(mq, topic, "delayed", partition=0, deliver_at=datetime(2100, 1, 1, tzinfo=UTC))


async def _check_names(mq, topic):
    for name in ("ready", "delayed"):
        assert (await mq.named(topic, name).status()).state == name
        assert (await _submit_named(mq, topic, name, partition=1)).duplicate
    assert await mq.named(topic, "delayed").cancel()


def _submit_debounced(mq, topic):
    return mq.submit(topic, b"", key="ada", debounce="3600d")


async def _write_debounced(mq, topic):
    await mq.topics.create(topic, kind="tasks", retention_ms=-1)
    await _submit_debounced(mq, topic)
    await mq.publish(topic, (await _submit_debounced(mq, topic)).id)


async def _check_debounced(mq, topic):
    [job_id] = [message.value.decode() async for message in mq.replay(topic)]
    assert (await mq.job(job_id).status()).state == "delayed"
    assert await (await _submit_debounced(mq, topic)).cancel()
    assert (await mq.job(job_id).status()).state == "cancelled"


async def _write_scheduled_run(mq, topic):
    await mq.topics.create(topic, kind="tasks", retention_ms=-1)
    await mq.groups.create("workers", topic)
    await mq.schedules.put("often", topic, b"", cron="* * * * * *")
    async with asyncio.timeout(PATIENCE_S), mq.subscribe(topic, start="earliest") as runs:
        await anext(aiter(runs))
    await mq.schedules.delete("often", topic)


async def _check_scheduled_run(mq, topic):
    run, *_ = (await mq.jobs.list(topic, group="workers", state="ready")).items
    assert (await mq.job(run.job_id).status()).state == "ready"


def _submit_together(mq, topic):
    """Submit jobs of one key concurrently, so that they share commands."""
    return asyncio.gather(*[mq.submit(topic, str(n), key="ada", unique=str(n)) for n in range(20)])


async def _write_gathered(mq, topic):
    await mq.topics.create(topic, kind="tasks", retention_ms=-1)
    await _submit_together(mq, topic)
    await asyncio.gather(*[mq.publish(topic, str(n), key="ada", deliver_at=FUTURE) for n in range(20, 40)])


async def _check_gathered(mq, topic):
    assert all(job.duplicate for job in await _submit_together(mq, topic))
    assert await mq.timers.fire_all(topic) == 20
    assert [int(message.value) async for message in mq.replay(topic)] == list(range(40))


@dataclass
class _Refund:
    id: str = field(default_factory=lambda: uuid4().hex)


def _refunds_app(mq, name):
    """Return an app and its flow, which returns whether a generated default is that of its first run."""
    app = corgi.App(name, connection=corgi.connect(mq.servers, user="admin", password=PASSWORD, **PATIENT))

    @app.job()
    async def refund(job: corgi.Context) -> bool:
        request = await job.wait_for("request", _Refund, timeout=None)
        first_id = await job.step("note", str, request.id, returns=str)
        await job.wait_for("approval", bool, timeout=None)
        return request.id == first_id

    return app, refund


async def _write_generated(mq, name):
    app, refund = _refunds_app(mq, name)
    async with _working(app):
        job = await refund.submit(name="refund")
        await job.send("request", {})
        await _until_step(job, "approval")


async def _check_generated(mq, name):
    app, refund = _refunds_app(mq, name)
    async with _working(app):
        job = refund.named("refund")
        assert await job.send("approval", True)
        assert await job.result(PATIENCE_S) is True


async def write_level_11(mq, prefix):
    """Write the records of level 11."""
    await _write_declaration(mq, f"{prefix}-declared")
    await _write_keyed_timers(mq, f"{prefix}-keyed-timers")
    await _write_debounced(mq, f"{prefix}-debounced")
    await _write_scheduled_run(mq, f"{prefix}-scheduled-run")
    await _write_decisions(mq, f"{prefix}-decisions")
    await _write_names(mq, f"{prefix}-named-jobs")
    await _write_saga(mq, f"{prefix}-saga")
    await _write_gathered(mq, f"{prefix}-gathered")
    await _write_generated(mq, f"{prefix}-generated")


async def check_level_11(mq, prefix):
    """Check and use what ``write_level_11`` stored."""
    await _check_declaration(mq, f"{prefix}-declared")
    await _check_keyed_timers(mq, f"{prefix}-keyed-timers")
    await _check_debounced(mq, f"{prefix}-debounced")
    await _check_scheduled_run(mq, f"{prefix}-scheduled-run")
    await _check_decisions(mq, f"{prefix}-decisions")
    await _check_names(mq, f"{prefix}-named-jobs")
    await _check_saga(mq, f"{prefix}-saga")
    await _check_gathered(mq, f"{prefix}-gathered")
    await _check_generated(mq, f"{prefix}-generated")


async def _write_keyed_ids(mq, topic):
    await mq.topics.create(topic, kind="tasks")
    for key in ("ada", "bob"):
        await mq.submit(topic, key, key=key, dedup_id="1", dedup_for="30d")
    await mq.submit(topic, "named", name="order-1")


async def _check_keyed_ids(mq, topic):
    jobs = [await mq.submit(topic, "again", key=key, dedup_id="1") for key in ("ada", "bob")]
    assert [job.duplicate for job in jobs] == [True, True]
    assert jobs[0].id != jobs[1].id
    assert (await mq.named(topic, "order-1").status()).state == "ready"


async def _write_parked_keys(mq, topic):
    """Leave the messages of 120 keys unfinished, which need a page, and finish the 600 between them."""
    await mq.topics.create(topic, retention_ms=-1)
    await mq.publish_many(topic, [(key, b"") for number in range(600) for key in (f"bad-{number % 120}", "good")])
    stop = asyncio.Event()

    async def handle(message):
        if message.key != b"good":
            message.retry(after="1h")
        elif message.offset == 1_199:
            stop.set()

    await mq.run(handle, topic, group=topic, semantics="exactly_once", stop=stop)


async def _check_parked_keys(mq, topic):
    offsets = []

    async def handle(message):
        offsets.append(message.offset)

    await mq.run(handle, topic, group=topic, backoff_max="1s", until_idle=True)
    assert sorted(offsets) == list(range(0, 1_200, 2))


async def write_level_12(mq, prefix):
    """Write the records of level 12."""
    await _write_keyed_ids(mq, f"{prefix}-keyed-ids")
    await _write_parked_keys(mq, f"{prefix}-parked-keys")
    await _deploy(mq, f"{prefix}-typed")


async def check_level_12(mq, prefix):
    """Check and use what ``write_level_12`` stored."""
    await _check_keyed_ids(mq, f"{prefix}-keyed-ids")
    await _check_parked_keys(mq, f"{prefix}-parked-keys")
    await _check_result_types(mq, f"{prefix}-typed.export")


WRITERS = {
    2: write_level_2,
    3: write_level_3,
    4: write_level_4,
    5: write_level_5,
    6: write_level_6,
    7: write_level_7,
    8: write_level_8,
    9: write_level_9,
    10: write_level_10,
    11: write_level_11,
    12: write_level_12,
}
CHECKS = {
    2: check_level_2,
    3: check_level_3,
    4: check_level_4,
    5: check_level_5,
    6: check_level_6,
    7: check_level_7,
    8: check_level_8,
    9: check_level_9,
    10: check_level_10,
    11: check_level_11,
    12: check_level_12,
}
