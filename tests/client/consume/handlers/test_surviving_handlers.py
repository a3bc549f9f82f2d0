"""Nothing that a handler returns or raises ends its run, except a request to exit."""

import pytest

import corgi
from corgi.client.consume.handlers import results
from results_support import GROUP, TOPIC, connected

ONCE = {"group": GROUP, "attempts": 1, "until_idle": True}


class Unusual(BaseException):
    pass


def failing_results():
    yield "out", b"x", b"key"
    raise Unusual


def cyclic():
    tree = {}
    tree["parent"] = tree
    return tree


async def with_messages(cluster, *, queues):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create(TOPIC, partitions=1, queues=queues)
    await mq.publish_many(TOPIC, [(b"%d" % number, b"x") for number in range(3)])
    return mq


@pytest.mark.long
@pytest.mark.parametrize("queues", [False, True])
@pytest.mark.parametrize("call", ["run", "run_batches"])
@pytest.mark.parametrize("error", [Unusual(), GeneratorExit(), BaseExceptionGroup("", [Unusual()])], ids=repr)
async def test_any_exception_fails_the_attempt(virtual_cluster, queues, call, error):
    async def handle(_):
        raise error

    mq = await with_messages(virtual_cluster, queues=queues)
    assert (await getattr(mq, call)(handle, TOPIC, **ONCE)).dead == 3


@pytest.mark.long
@pytest.mark.parametrize("queues", [False, True])
@pytest.mark.parametrize(
    "result",
    [
        lambda: 42,
        failing_results,
        lambda: ("missing", b"x"),
        lambda: ("__groups", b"x", b"key"),
        lambda: ("out", b"without a key"),
        lambda: ("out", bytes(2_000_000), b"key"),
        lambda: corgi.Message(topic="out", key=b"key", headers=(("corgi-expires-at", b"soon"),)),
    ],
)
async def test_invalid_exactly_once_result_fails_the_attempt(virtual_cluster, queues, result):
    mq = await with_messages(virtual_cluster, queues=queues)
    await mq.topics.create("out", queues=True)
    totals = await mq.run(lambda _: result(), TOPIC, semantics="exactly_once", retry_missing_outputs=True, **ONCE)
    assert (totals.handled, totals.dead) == (0, 3)


async def run_with_failed_lookup(cluster, monkeypatch, code):
    """Forward the messages to a topic that the worker has to look up. Its first lookup fails."""
    mq = await with_messages(cluster, queues=False)
    await mq.topics.create("out")
    route_of = results.route_of

    async def fail_once(*_):
        monkeypatch.setattr(results, "route_of", route_of)
        raise corgi.CorgiError(code)

    monkeypatch.setattr(results, "route_of", fail_once)
    worker = await corgi.connect(cluster.servers)
    return await worker.run(lambda _: ("out", b"x"), TOPIC, semantics="exactly_once", **ONCE)


async def test_outage_does_not_fail_a_valid_result(virtual_cluster, monkeypatch):
    totals = await run_with_failed_lookup(virtual_cluster, monkeypatch, "timeout")
    assert (totals.handled, totals.dead) == (3, 0)


async def test_missing_permission_ends_the_run(virtual_cluster, monkeypatch):
    with pytest.raises(corgi.CorgiError, match="permission-denied"):
        await run_with_failed_lookup(virtual_cluster, monkeypatch, "permission-denied")


@pytest.mark.parametrize("encode", [None, lambda tree: tree["missing"], lambda tree: tree])
async def test_unencodable_result_is_a_dead_letter(virtual_cluster, encode):
    mq = await connected(virtual_cluster)
    trees = mq.topic(TOPIC, str).returning(corgi.Codec("custom", encode, dict) if encode else dict)
    job = await trees.submit("x")
    totals = await trees.run(lambda _: cyclic(), group=GROUP, until_idle=True)
    assert (totals.failed, (await job.status()).state) == (1, "dead")
