"""Attempts and crashes on plain topics, and keys that keep failing. They outlast a worker."""

import asyncio
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from functools import partial

import pytest
from tests.client.consume.runner_variants import MemoryStore

import corgi
from corgi.base.topics.part_names import retry_topic
from corgi.cli.messages import sub
from corgi.client.consume.partitions import parking, streams
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.core.parked_keys import PARKED_MAX
from corgi.client.core.progress import RANGES_MAX
from corgi.client.core.routing import Routing
from suites.known_issues import expect
from waiting import eventually

pytestmark = pytest.mark.long


async def iterate(mq, handler, topic, *, stop, semantics="at_least_once", **options):
    async def consume():
        async for message in messages:
            async with message:
                await handler(message)

    async with mq.subscribe(topic, semantics=semantics, **options) as messages, asyncio.TaskGroup() as tasks:
        consuming = tasks.create_task(consume())
        await stop.wait()
        consuming.cancel()


@asynccontextmanager
async def worker(mq, handler, topic, *, run="run", **options):
    """Run a worker with a client of its own during the block. It yields a function that kills it."""
    client, stop = await corgi.connect(mq.servers), asyncio.Event()
    consume = partial(iterate, client) if run == "iterate" else getattr(client, run)
    running = asyncio.create_task(consume(handler, topic, group="g", stop=stop, **options))

    def kill():
        client._shell.kill()
        running.cancel()

    yield kill
    stop.set()
    await asyncio.gather(running, return_exceptions=True)
    if not running.cancelled():
        running.result()
        await client.close()


async def dead_letters(mq, topic):
    return [letter async for letter in mq.dead_letters(topic, group="g").unresolved()]


@pytest.mark.parametrize("run", ["run", "iterate"])
async def test_attempts_and_backoff_survive_a_restart(mq, name, run):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"bad", key="k")
    now, attempts = asyncio.get_running_loop().time, []

    async def fail(message):
        attempts.append((message.attempt, now()))
        raise ConnectionError

    for _ in range(30):
        async with worker(mq, fail, name, run=run, attempts=3, backoff="20s"):
            await asyncio.sleep(3)
    assert [number for number, _ in attempts] == [1, 2, 3]
    assert attempts[1][1] - attempts[0][1] > 13
    assert [letter.attempts for letter in await dead_letters(mq, name)] == [3]


@pytest.mark.parametrize("in_batches", [False, True])
async def test_iteration_keeps_the_order_of_a_failing_key(mq, name, in_batches):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"a", b""), (b"b", b"")] * 5)
    now, handled = asyncio.get_running_loop().time, defaultdict(list)
    restored_at = now() + 8
    async with mq.subscribe(name, group="g") as messages:
        async for given in messages.batches() if in_batches else messages:
            async with given:
                if now() < restored_at and (in_batches or given.offset == 0):
                    raise ConnectionError
                for message in given if in_batches else [given]:
                    handled[message.key].append(message.offset)
            if sum(map(len, handled.values())) == 10:
                break
    assert handled == {b"a": [0, 2, 4, 6, 8], b"b": [1, 3, 5, 7, 9]}


async def test_reset_forgets_the_attempts(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"bad")
    attempts = []

    async def fail(message):
        attempts.append(message.attempt)
        raise ConnectionError

    for _ in range(2):
        async with worker(mq, fail, name, backoff="1h"):
            await asyncio.sleep(3)
        await mq.groups.reset("g", name, "earliest")
    assert attempts == [1, 1]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"run": "run_batches"},
        {"run": "iterate"},
        {"order": "none"},
        {"semantics": "exactly_once"},
        {"instance": "one"},
    ],
)
async def test_only_the_message_that_crashes_workers_is_dead_lettered(mq, name, options):
    await mq.topics.create(name, partitions=2)
    values = [b"poison" if number == 7 else b"%d" % number for number in range(20)]
    await mq.publish_many(name, [(value, value) for value in values])
    handled, crashed = set(), asyncio.Event()

    async def handle(given):
        messages = given if isinstance(given, list) else [given]
        await asyncio.sleep(0.01)
        if any(message.value == b"poison" for message in messages):
            crashed.set()
            kill()
        await asyncio.sleep(0.5)
        handled.update(message.value for message in messages)

    crashes = 0
    for _ in range(8):
        crashed.clear()
        async with worker(mq, handle, name, attempts=2, **options) as kill:
            await asyncio.sleep(40)
        crashes += crashed.is_set()
    assert crashes == 4  # one unmarked, one beside the others, and two alone
    assert handled == set(values) - {b"poison"}
    [letter] = await dead_letters(mq, name)
    assert (letter.attempts, "its worker died" in letter.error) == (2, True)


async def test_message_that_crashes_a_database_consumer_is_dead_lettered(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b"poison" if number == 5 else b"good" for number in range(9)])
    handled = set()

    async def handle(message):
        if message.value == b"poison":
            kill()
            await asyncio.Future()
        handled.add(message.offset)

    store = MemoryStore({}, handle, 1)
    for _ in range(9):
        async with worker(mq, store, name, run="run_in", attempts=2) as kill:
            await asyncio.sleep(20)
    assert handled == set(range(9)) - {5}
    assert [letter.attempts for letter in await dead_letters(mq, name)] == [2]


async def test_reset_of_a_failing_database_consumer_is_refused(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"bad")

    async def fail(_):
        raise ValueError

    async with worker(mq, MemoryStore({}, fail, 1), name, run="run_in"):
        await asyncio.sleep(5)
    with pytest.raises(corgi.CorgiError, match="in a database"):
        await mq.groups.reset("g", name, "latest")


async def test_graceful_stop_of_a_suspect_uses_no_attempt(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"slow")
    attempts = []

    async def hang(message):
        attempts.append(message.attempt)
        await asyncio.Future()

    for is_killed in (True, True, False, False):
        async with worker(mq, hang, name, rebalance_timeout="1s") as kill:
            await asyncio.sleep(20)
            if is_killed:
                kill()
    assert attempts == [1, 1, 1, 1]


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(streams, "OPEN_MAX", 60)
    monkeypatch.setattr(streams, "EXACT_OPEN_MAX", 30)
    monkeypatch.setattr(parking, "FOLLOWERS_MIN", 10)


@pytest.mark.parametrize("options", [{}, {"semantics": "exactly_once"}, {"run": "iterate"}])
@pytest.mark.parametrize("restarts", [False, True])
async def test_failing_keys_stall_no_other_key(mq, name, small_limits, options, restarts):
    await mq.topics.create(name, partitions=1)
    keys = [b"a", b"b", b"good", None, b"fine"]
    for first in range(0, 600, 20):
        await mq.publish_many(name, [(keys[number % 5], b"%d" % number) for number in range(first, first + 20)])
    failing, handled = {10, 3, 201}, defaultdict(list)

    async def handle(message):
        if message.offset in failing:
            raise ConnectionError
        handled[message.key].append(message.offset)

    async def run_until(condition):
        async with worker(mq, handle, name, backoff_max="4s", attempts=1000, **options):
            await eventually(condition, lambda: Counter({key: len(one) for key, one in handled.items()}), timeout_s=99)

    async def heal():
        await eventually(lambda: len(handled[b"fine"]) == 120, timeout_s=99)
        assert (len(handled[b"a"]), len(handled[b"b"]), len(handled[None])) == (2, 40, 119)
        for offset in (10, 3, 201):
            await asyncio.sleep(10)
            failing.remove(offset)

    def is_finished():
        return sum(map(len, handled.values())) >= 600

    healing = asyncio.create_task(heal())
    while restarts and not healing.done():
        async with worker(mq, handle, name, backoff_max="4s", attempts=1000, **options):
            await asyncio.sleep(7)
    await run_until(is_finished)
    await healing
    handled[None].sort()
    assert handled == {key: list(range(first, 600, 5)) for first, key in enumerate(keys)}
    assert (await mq.groups.describe("g")).lag == 0


@pytest.mark.parametrize("kind", [{}, {"semantics": "exactly_once"}, {"run": "iterate"}])
@pytest.mark.parametrize("restarts", [False, True])
async def test_more_failing_keys_than_the_notes_hold_stall_no_other_key(mq, name, monkeypatch, kind, restarts):
    monkeypatch.setattr(streams, "OPEN_MAX", 400)
    await mq.topics.create(name, partitions=1)
    bad = [b"%d" % number for number in range(PARKED_MAX + 50)]
    keys = [key for one in bad for key in (one, b"good")] * 6
    for first in range(0, len(keys), 100):
        await mq.publish_many(name, [(key, b"") for key in keys[first : first + 100]])
    failing, handled, attempts = set(bad), [], []

    async def handle(message):
        if message.key in failing:
            attempts.append((message.offset, message.attempt))
            raise ConnectionError
        handled.append(message.offset)

    def until_handled(count):
        return eventually(lambda: len(set(handled)) == count, lambda: len(set(handled)), timeout_s=99)

    options = kind | {"backoff": "4s", "backoff_max": "4s", "attempts": 1000}
    async with worker(mq, handle, name, **options):
        await until_handled(len(keys) // 2)
        failing.remove(bad[0])
        await until_handled(len(keys) // 2 + 6)
        await asyncio.sleep(10)
        assert len(attempts) == len(set(attempts)), "reading again keeps all counts"
        if not restarts:
            failing.clear()
            await until_handled(len(keys))
        assert len(handled) == len(set(handled))
    failing.clear()
    async with worker(mq, handle, name, **options):
        await until_handled(len(keys))
    assert len(handled) == len(keys)
    for key in bad:
        offsets = [offset for offset in handled if keys[offset] == key]
        assert offsets == sorted(offsets)


def stored_pages(virtual_cluster):
    nodes = [computer.process.node for computer in virtual_cluster.nodes.computers.values()]
    return [pages for node in nodes for group in node.groups for pages in group.machine.cursors.pages.values()]


@pytest.mark.parametrize("semantics", ["at_least_once", "exactly_once"])
@pytest.mark.parametrize("count", [1_200, pytest.param(10_000, marks=pytest.mark.campaign)])
async def test_deploy_beside_many_failing_keys_repeats_nothing(mq, name, virtual_cluster, semantics, count):
    await mq.topics.create(name, partitions=1)
    keys = [key for number in range(count) for key in (b"bad-%d" % number, b"good-%d" % (number % 50))] * 2
    await mq.publish_many(name, [(key, b"") for key in keys])
    handled, is_down = [], True

    async def handle(message):
        if is_down and message.key.startswith(b"bad"):
            message.retry(after="1h")
        else:
            handled.append(message.offset)

    async def deploy(total, **options):
        async with worker(mq, handle, name, semantics=semantics, **options):
            await eventually(lambda: len(handled) >= total, lambda: len(handled), timeout_s=999)

    await deploy(2 * count)
    assert stored_pages(virtual_cluster)
    await mq.publish(name, b"", key="last")
    await deploy(2 * count + 1)
    is_down = False
    await deploy(4 * count + 1, backoff_max="1s")
    assert sorted(handled) == list(range(4 * count + 1))
    assert not stored_pages(virtual_cluster)


async def test_deploy_behind_a_slow_key_repeats_nothing(mq, name):
    """The messages between the slow ones need more ranges than a checkpoint has."""
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"slow", b""), (b"quick", b"")] * 1_200)
    handled = []

    async def handle(message):
        await asyncio.sleep(pause_s if message.key == b"slow" else 0)
        handled.append(message.offset)

    for pause_s in (5, 0):  # noqa: B007 - the handler reads it
        async with worker(mq, handle, name):
            await asyncio.sleep(12)
    assert sorted(handled) == list(range(2_400))


@pytest.mark.virtual_cluster(nodes=3)
async def test_results_beside_many_failing_keys_survive_failovers(mq, name, virtual_cluster):
    await mq.topics.create(name, partitions=1)
    await mq.topics.create("out", partitions=3)
    keys = [key for number in range(PARKED_MAX + 50) for key in (b"bad-%d" % number, b"good")] * 6
    await mq.publish_many(name, [(key, b"%d" % offset) for offset, key in enumerate(keys)])

    async def handle(message):
        if message.key != b"good" and node:
            return message.retry(after="1h")
        return "out", message.value, message.value

    for node in (1, 2, 3, 0):
        async with worker(mq, handle, name, semantics="exactly_once", backoff_max="1h" if node else "1s"):
            await asyncio.sleep(0.05)
            if node:
                virtual_cluster.nodes.kill(node)
            await asyncio.sleep(30)
        if node:
            virtual_cluster.nodes.start(node)
            await asyncio.sleep(10)
    assert sorted([int(result.value) async for result in mq.replay("out")]) == list(range(len(keys)))


async def test_checkpoint_covers_no_parked_message(mq, name, small_limits):
    await mq.topics.create(name, partitions=1)
    for _ in range(10):
        await mq.publish_many(name, [(b"bad", b""), (b"good", b"")] * 10)
    good = []

    async def handle(message):
        if message.key == b"bad":
            raise ConnectionError
        good.append(message.offset)

    async with worker(mq, handle, name):
        await eventually(lambda: len(good) == 100, timeout_s=99)
    [unit] = (await mq.groups.describe("g")).units
    assert (unit.checkpoint, unit.ahead <= 30) == (0, True)
    assert unit.lag >= 100


async def test_results_are_not_repeated_when_ranges_fill_the_checkpoint(mq, name):
    """After the rewind for "a", the stored ranges and those between the followers of "b" exceed their limit."""
    await mq.topics.create(name, partitions=1)
    await mq.topics.create("out", colocate_with=name)
    keys = [b"a", b"b", b"c", b"good"] * 600 + [b"slow"] + [b"b", b"good"] * 1_100
    await mq.publish_many(name, [(key, b"%d" % offset) for offset, key in enumerate(keys)])
    now = asyncio.get_running_loop().time
    failing_until = {0: now() + 10, 1: now() + 55, 2: now() + 10}
    slow_s = {4: 25, keys.index(b"slow"): 40}

    async def handle(message):
        if now() < failing_until.get(message.offset, 0):
            raise ConnectionError
        await asyncio.sleep(slow_s.get(message.offset, 0))
        return "out", message.value

    for duration_s in (55, 120):
        async with worker(mq, handle, name, semantics="exactly_once", backoff_max="4s") as kill:
            await asyncio.sleep(duration_s)
            kill()
    assert sorted([int(result.value) async for result in mq.replay("out")]) == list(range(len(keys)))


async def test_idle_run_does_not_wait_out_an_earlier_backoff(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish(name, b"bad")
    async with worker(mq, lambda _: 1 / 0, name, backoff="1h"):
        await asyncio.sleep(3)
    async with asyncio.timeout(60):  # virtual time
        with pytest.raises(corgi.CorgiError, match="retries-pending"):
            await mq.run(lambda _: None, name, group="g", until_idle=True)
        assert (await mq.run(lambda _: None, name, group="g", until_idle=True, attempts=8)).handled == 1


async def test_sub_with_a_count_uses_no_attempt_of_later_messages(mq, name, capsysbinary):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, ["0", "1", "2", "3"])
    for _ in range(4):
        reader = sub._Reader(sub._Printer(lambda message: message.value, None), 1, on_terminal=False)
        await reader.consume(mq, name, "earliest", "g", 1)
    assert capsysbinary.readouterr().out.split() == [b"0", b"1", b"2", b"3"]


async def acknowledge_in_tens(mq, name, handled, fails=lambda _: False):
    held = []
    async with mq.subscribe(name, group="g") as messages:
        async for message in messages:
            if fails(message):
                message.retry()
                continue
            held.append(message)
            if len(held) == 10:
                for one in held:
                    one.ack()
                handled += [one.offset for one in held]
                held.clear()
            if len(handled) == 100:
                return


async def test_iterator_that_holds_messages_reads_a_parked_key_again(mq, name, small_limits):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"bad", b"")] * 80 + [(b"good", b"")] * 3)
    now, handled = asyncio.get_running_loop().time, []
    restored_at = now() + 5
    consuming = asyncio.create_task(
        acknowledge_in_tens(mq, name, handled, lambda message: message.offset == 0 and now() < restored_at)
    )
    await asyncio.sleep(20)
    await mq.publish_many(name, [(b"bad", b"")] * 2 + [(b"good", b"")] * 15)
    await asyncio.wait_for(consuming, 60)  # virtual time
    assert sorted(handled) == list(range(100))
    assert [offset for offset in handled if offset < 80 or offset in (83, 84)] == [*range(80), 83, 84]


async def test_iterator_that_holds_messages_continues_after_crashes(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b""] * 100)
    for _ in range(2):
        async with worker(mq, lambda _: asyncio.Future(), name, run="iterate") as kill:
            await asyncio.sleep(20)
            kill()
    handled = []
    await asyncio.wait_for(acknowledge_in_tens(mq, name, handled), 120)  # virtual time
    assert handled == list(range(100))


async def test_crashes_count_behind_many_failing_messages(mq, name):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b"bad"] * 120)
    starts = []

    async def handle(message):
        if message.value == b"bad":
            message.retry(after="1h")
            return
        await asyncio.sleep(1)
        starts.append(message.attempt)
        kill()

    for turn in range(8):
        async with worker(mq, handle, name, attempts=3) as kill:
            await asyncio.sleep(5)
            if not turn:
                await mq.publish(name, b"poison")
            await asyncio.sleep(20)
    assert starts == [1, 1, 1, 2, 3]


async def test_parked_key_stays_in_order_until_the_rewind(mq, name, small_limits):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"bad", b"")] * 80 + [(b"good", b"")])
    async with mq.subscribe(name, group="g") as messages:
        (await anext(messages)).retry(after="5s")
        held, head = await anext(messages), await anext(messages)
        head.ack()
        await mq.publish_many(name, [(b"bad", b""), (b"good", b"")])
        following = await anext(messages)
        assert (held.offset, head.offset, following.offset) == (80, 0, 82)
        held.ack()
        following.ack()
        assert [(await anext(messages)).offset for _ in range(3)] == [1, 2, 3]


@pytest.mark.known_issue("backlog-is-slow-after-a-lost-session")
async def test_backlog_after_a_death_shares_commits(mq, name, monkeypatch):
    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"k", b"")] * 200)
    started, handled, commits, commit_now = asyncio.Event(), [], [], GroupMember.commit_now

    async def hang(_):
        started.set()
        await asyncio.Event().wait()

    async def note(message):
        handled.append(message.offset)

    async with worker(mq, hang, name) as kill:
        await started.wait()
        kill()
    monkeypatch.setattr(GroupMember, "commit_now", lambda *one: (commits.append(1), commit_now(*one))[1])
    async with worker(mq, note, name):
        await eventually(lambda: len(handled) == 200)
    expect(len(commits) < 100, True)


async def test_exactly_once_repeats_nothing_in_a_cluster_without_pages(mq, name, virtual_cluster, monkeypatch):
    """Until level 12: the partition waits for the keys that the metadata cannot hold."""
    monkeypatch.setattr(Routing, "has_cursor_pages", False)
    await mq.topics.create(name, partitions=1)
    keys = [key for number in range(PARKED_MAX + 50) for key in (b"bad-%d" % number, b"good")] * 5
    await mq.publish_many(name, [(key, b"") for key in keys])
    handled = []

    async def handle(message):
        if is_down and message.key != b"good":
            message.retry(after="1h")
        else:
            handled.append(message.offset)

    for is_down in (True, False):
        async with worker(mq, handle, name, semantics="exactly_once", backoff_max="1h" if is_down else "1s"):
            await asyncio.sleep(20)
            assert not stored_pages(virtual_cluster)
    assert sorted(handled) == list(range(len(keys)))


async def test_exactly_once_repeats_no_retried_letter_in_a_cluster_without_pages(mq, name, monkeypatch):
    """Until level 12: the retry topic has the same limit of unsettled messages as its source."""
    monkeypatch.setattr(Routing, "has_cursor_pages", False)
    retries = retry_topic(name, "g")
    await mq.topics.create(name, partitions=1)
    await mq.topics.create(retries, partitions=1, colocate_with=name)
    values = [b"bad", b"good"] * (RANGES_MAX + 50)
    await mq.publish_many(retries, [(None, value) for value in values])
    handled = []

    async def handle(message):
        if is_down and message.value == b"bad":
            message.retry(after="1h")
        else:
            handled.append(message.offset)

    for is_down in (True, False):
        async with worker(mq, handle, name, semantics="exactly_once", backoff_max="1h" if is_down else "1s"):
            await asyncio.sleep(20)
    assert sorted(handled) == list(range(len(values)))
