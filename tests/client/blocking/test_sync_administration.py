"""Dead letters, searches, pages and health through the synchronous client."""

import corgi
from waiting import PATIENCE_S


def test_dead_letters_are_listed_retried_and_dropped(servers: str, name: str) -> None:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, queues=True)
        mq.publish_many(name, [("a", b"0"), ("b", b"1"), ("c", b"2")])
        letters = mq.dead_letters(name, group=name)
        with mq.receiver(name, group=name) as receiver:
            for _ in range(3):
                [message] = receiver.receive(timeout=PATIENCE_S)
                message.reject(f"no order {message.offset}").result()
            first = letters.page(limit=2)
            rest = letters.page(after=first.next)
            assert (len(first.items), rest.next, first.items + rest.items) == (2, None, list(letters.unresolved()))
            letter = next(one for one in letters.unresolved() if one.key == b"b")
            assert (letter.origin, letter.attempts) == (corgi.TracePlace(name, 0, 1), 1)
            assert (letter.error[-10:], letter.error_pattern[-10:]) == ("no order 1", "no order …")

            assert letters.retry(lambda one: one.id == letter.id) == (1, 0)
            assert [one.offset for one in receiver.receive(timeout=PATIENCE_S)] == [1]
        assert letters.replay(lambda one: one.key == b"c") == (1, 0)
        assert mq.search(name, limit=1).items[0].offset == 3
        assert letters.drop() == (1, 0)
        assert (letters.resolved, letters.page().items, list(letters.unresolved())) == (3, [], [])


def test_inspection_methods(servers: str, name: str) -> None:
    with corgi.connect_sync(servers) as mq:
        topic = mq.topics.create(name, queues=True, delays=True)
        receipt = mq.publish(name, b"x", key="k", timestamp=1_000)
        timer = mq.publish(name, b"y", key="k", delay="1h")
        [message] = mq.topics.fetch(name, 0, receipt.offset).messages
        assert mq.topics.read(topic, [(0, 0)]) == mq.search(name, key="k", text="X").items == [message]
        assert [one.message for one in mq.trace_page(name, since=message.time).items] == [message]
        assert mq.topics.offset_totals([topic]) == {topic.id: (0, 1)}
        assert [one.key for one in mq.queues.page(name, group=name).items] == [b"k"]
        timers = mq.timers.page(name)
        assert ([one.id for one in timers.items], timers.total) == ([timer.id], 1)
        timers.items[0].cancel()
        assert mq.users.audit_page() == corgi.Page([], None)
        with mq.receiver(name, group=name) as receiver:
            receiver.receive(timeout=PATIENCE_S)
            assert mq.groups.oldest(name) == [(name, 0, 0, 1_000, b"k")]

        report = mq.health(connect_wait=0)
        assert (report["healthy"], report["cluster"], report["findings"]) == (True, mq.cluster, [])
        assert mq.nodes.stop_checks() == {1: mq.nodes.safe_to_stop(1)}


def test_plain_topic_letter_is_retried(servers: str, name: str) -> None:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
        mq.publish(name, b"order")
        mq.run(lambda message: message.reject(), name, group=name, until_idle=True)
        assert mq.dead_letters(name, group=name).retry() == (1, 0)
        assert mq.run(lambda _: None, name, group=name, until_idle=True).handled == 1
