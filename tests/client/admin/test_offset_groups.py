"""Retries and controls on a topic with queues, for and beside consumer groups that read it by offset."""

import asyncio
from contextlib import nullcontext

import pytest

import corgi
from corgi.client.arguments import OwnHeaders
from corgi.core.state.delays import dedup

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]

QUIET_S = 3
MAIL = {"group": "mail"}
CONTROLS = {
    "pause": lambda mq, topic: mq.queues.pause(topic, **MAIL),
    "configure": lambda mq, topic: mq.queues.configure(topic, rate="1/h", **MAIL),
    "purge": lambda mq, topic: mq.queues.purge(topic, "a", **MAIL),
    "purge_all": lambda mq, topic: mq.queues.purge_all(topic, **MAIL),
    "reopen": lambda mq, topic: mq.queues.reopen(topic, 0, [0], **MAIL),
    "cancel_all": lambda mq, topic: mq.jobs.cancel_all(topic, task_name="send", **MAIL),
    "run_all_now": lambda mq, topic: mq.jobs.run_all_now(topic, **MAIL),
}


async def by_offset(mq, topic, group, *, rejects=False):
    handled = []
    async with mq.subscribe(topic, group=group, start="earliest") as subscription:
        while True:
            try:
                message = await asyncio.wait_for(anext(subscription), QUIET_S)
            except TimeoutError:
                return handled
            handled.append(message)
            message.reject() if rejects else message.ack()


async def as_worker(mq, topic, group, *, rejects=False):
    handled = []

    async def handle(message):
        handled.append(message)
        if rejects:
            message.reject()

    await mq.run(handle, topic, group=group, until_idle=True)
    return handled


async def create(mq, topic, **settings):
    await mq.topics.create(topic, partitions=1, queues=True, **settings)
    await mq.publish(topic, b"paid", key="a", headers={"type": "paid"})


async def assert_retry_is_refused(mq, topic):
    letters = mq.dead_letters(topic, **MAIL)
    assert await letters.retry() == (0, 1)
    assert len([letter async for letter in letters.unresolved()]) == 1


@pytest.mark.parametrize("settled_by", ["nothing", "filter", "workers", "purge"])
async def test_retry_is_refused_for_a_stopped_group(mq, name, settled_by):
    await create(mq, name)
    if settled_by == "workers":  # which only a group that has had both kinds of consumer can do
        await by_offset(mq, name, "mail")
        await mq.groups.create("mail", name)
        await as_worker(mq, name, "mail")
        await mq.groups.reset("mail", name, "latest")
        await mq.publish(name, b"paid", key="a")
        await as_worker(mq, name, "mail")
    if settled_by == "filter":
        await mq.groups.set_filter("mail", name, {"type": "paid"})
        await mq.publish(name, b"other", key="a")
    await by_offset(mq, name, "mail", rejects=True)
    if settled_by == "purge":
        await mq.groups.create("mail", name)
        await mq.queues.purge_all(name, **MAIL)
    await assert_retry_is_refused(mq, name)


async def test_retry_is_refused_before_the_first_commit(mq, name):
    await create(mq, name)
    async with mq.subscribe(name, start="earliest", commit_interval="1m", **MAIL) as subscription:
        (await anext(subscription)).reject()
        await asyncio.sleep(QUIET_S)
        await assert_retry_is_refused(mq, name)


@pytest.mark.parametrize("past", ["offsets", "reset"])
async def test_retry_reaches_workers_whose_group_has_old_offsets(mq, name, past):
    await create(mq, name)
    await mq.publish(name, b"other", key="b")
    await by_offset(mq, name, "mail")
    await mq.groups.create("mail", name)
    if past == "reset":
        await mq.groups.reset("mail", name, "earliest")
    await as_worker(mq, name, "mail", rejects=True)
    letters = mq.dead_letters(name, **MAIL)
    assert await letters.retry(lambda letter: letter.value == b"paid") == (1, 0)  # lowers the settled set's floor
    assert await letters.retry() == (1, 0)
    assert len(await as_worker(mq, name, "mail")) == 2


async def test_retry_leaves_only_the_letters_of_offset_readers(mq, name):
    await create(mq, name)
    await by_offset(mq, name, "mail", rejects=True)
    letters = mq.dead_letters(name, **MAIL)
    [letter] = [one async for one in letters.unresolved()]
    await mq.publish(name, b"replayed", key="a", headers=OwnHeaders(letter.headers))  # as older SDKs pass headers on
    await mq.groups.create("mail", name)
    await as_worker(mq, name, "mail", rejects=True)
    assert await letters.retry() == (2, 1)


@pytest.mark.parametrize("settled_by", ["nothing", "filter", "pause", "deletion"])
async def test_retry_leaves_a_letter_from_before_level_8(mq, name, monkeypatch, settled_by):
    await create(mq, name)
    if settled_by == "filter":
        await mq.groups.set_filter("mail", name, {"type": "paid"})
    with monkeypatch.context() as patch:
        patch.setattr("corgi.base.jobs.dead_letters.BY_OFFSET", "unmarked")
        await by_offset(mq, name, "mail", rejects=True)
    if settled_by == "pause":
        await mq.groups.create("mail", name)
        await mq.queues.pause(name, **MAIL)
    if settled_by == "deletion":
        await mq.groups.delete("mail")
    await assert_retry_is_refused(mq, name)
    assert await mq.dead_letters(name, **MAIL).replay() == (1, 0)
    assert (await by_offset(mq, name, "mail"))[-1].offset == 1


async def test_full_dedup_table_sends_no_copy_to_other_groups(mq, name, monkeypatch):
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"])
    await as_worker(mq, name, "ledger")
    await as_worker(mq, name, "mail", rejects=True)
    monkeypatch.setattr(dedup, "IDS_MAX", 0)
    with pytest.raises(corgi.CorgiError) as raised:
        await mq.dead_letters(name, **MAIL).retry()
    assert raised.value.code == "too-many-dedup-ids"
    assert await as_worker(mq, name, "ledger") == []


async def test_headers_of_a_copy_pass_no_filter_of_another_topic(mq, name):
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"])
    await as_worker(mq, name, "mail", rejects=True)
    await mq.groups.set_filter("mail", name, {"type": "refunded"})
    await mq.dead_letters(name, **MAIL).retry()
    [copy] = await as_worker(mq, name, "mail")
    await mq.topics.create(following := f"{name}-next", partitions=1, queues=True)
    await mq.groups.set_filter("mail", following, {"type": "refunded"})
    await mq.publish(following, copy.value, key="a", headers=OwnHeaders(copy.headers))
    assert await as_worker(mq, following, "mail") == []


@pytest.mark.parametrize("consume", [by_offset, as_worker])
@pytest.mark.parametrize("declared", [["mail"], ["mail", "ledger"], ["mail", "audit"]], ids="+".join)
async def test_copy_reaches_no_other_group(mq, name, consume, declared):
    await create(mq, name, cleanup="settled", cleanup_groups=declared)
    assert len(await consume(mq, name, "ledger")) == 1
    await as_worker(mq, name, "mail", rejects=True)
    assert await mq.dead_letters(name, **MAIL).retry() == (1, 0)
    assert await consume(mq, name, "ledger") == []
    assert len(await as_worker(mq, name, "mail")) == 1


@pytest.mark.virtual_cluster(nodes=3, clock_skew=True)
async def test_other_offset_readers_skip_a_copy_with_append_time(mq, name):
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"], timestamp_type="LogAppendTime")
    handled = await by_offset(mq, name, "ledger")
    await as_worker(mq, name, "mail", rejects=True)
    assert await mq.dead_letters(name, **MAIL).retry() == (1, 0)
    handled += await by_offset(mq, name, "ledger")
    assert len(await as_worker(mq, name, "mail")) == 1
    assert [one.value for one in handled] == [b"paid"]


@pytest.mark.virtual_cluster(nodes=3, clock_skew=True)
@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
async def test_readers_without_a_group_skip_a_copy(mq, name, timestamp_type):
    settings = {"timestamp_type": timestamp_type, "min_compaction_lag_ms": 3_600_000}
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"], **settings)
    await as_worker(mq, name, "mail", rejects=True)
    assert await mq.dead_letters(name, **MAIL).retry() == (1, 0)
    await mq.publish(name, b"later", key="a")
    async with mq.subscribe(name, start="earliest") as subscription:
        assert [(await anext(subscription)).value for _ in range(2)] == [b"paid", b"later"]
    assert [one.value async for one in mq.replay(name)] == [b"paid", b"later"]


async def by_polling(mq, topic, group):
    handled = []
    while polled := await mq.leases.receive(topic, group=group, wait=QUIET_S):
        handled.append(polled[0].message)
        await mq.leases.settle(topic, [corgi.Verdict(polled[0].receipt, "ack")])
    return handled


@pytest.mark.parametrize("consume", [as_worker, by_polling])
@pytest.mark.parametrize("history", ["reset", "deleted", "new"])
async def test_copy_reaches_no_group_that_starts_again(mq, name, consume, history):
    await create(mq, name, cleanup="settled", cleanup_groups=["mail", "ledger"])
    await as_worker(mq, name, "mail", rejects=True)
    await mq.dead_letters(name, **MAIL).retry()
    await mq.publish(name, b"later", key="a")
    group = "audit" if history == "new" else "ledger"
    if history == "reset":
        await mq.groups.reset(group, name, "earliest")
    if history == "deleted":
        await mq.groups.delete(group)
    handled = await consume(mq, name, group)
    assert [one.value for one in handled] == [b"paid", b"later"]
    assert [one.value for one in await as_worker(mq, name, "mail")] == [b"paid", b"later"]


@pytest.mark.parametrize("consume", [by_offset, as_worker])
@pytest.mark.parametrize("settings", [{}, {"timestamp_type": "LogAppendTime"}], ids=["create time", "append time"])
async def test_copy_passes_the_filter_of_its_own_group(mq, name, consume, settings):
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"], **settings)
    await consume(mq, name, "mail", rejects=True)
    await mq.groups.set_filter("mail", name, {"type": "refunded"})
    assert await mq.dead_letters(name, **MAIL).retry() == (1, 0)
    assert len(await consume(mq, name, "mail")) == 1


@pytest.mark.parametrize("consume", [by_offset, as_worker])
async def test_headers_of_a_copy_hide_no_other_message(mq, name, consume):
    """Older SDKs pass all headers on, and so does a dead letter."""
    await create(mq, name, cleanup="settled", cleanup_groups=["mail"])
    await consume(mq, name, "ledger")
    await as_worker(mq, name, "mail", rejects=True)
    await mq.dead_letters(name, **MAIL).retry()
    [copy] = await as_worker(mq, name, "mail", rejects=True)
    await mq.topics.create("next", queues=True)
    await mq.publish("next", copy.value, key="a", headers=OwnHeaders(copy.headers))
    await mq.publish(name, b"new", key="a", headers=OwnHeaders(copy.headers))
    await mq.publish(name, copy.value, key="a", headers=OwnHeaders(copy.headers))
    assert [one.value for one in await consume(mq, name, "ledger")] == [b"new", b"paid"]
    assert len(await consume(mq, "next", "ledger")) == 1
    assert len(await by_offset(mq, f"{name}.dead.mail", "ledger")) == 2


@pytest.mark.parametrize("consume", [by_offset, as_worker])
async def test_controls_refuse_only_a_group_that_reads_by_offset(mq, name, consume):
    for control, act in CONTROLS.items():
        await create(mq, topic := f"{name}-{control}")
        await consume(mq, topic, "mail")
        with pytest.raises(corgi.CorgiError, match="by offset") if consume is by_offset else nullcontext():
            await act(mq, topic)
