"""The time limits of transfers adapt to an object store that is merely slow."""

from types import SimpleNamespace

from corgi.base.errors import CorgiError
from corgi.broker.paxos_groups.object_stores import STRETCHED_S, ObjectStores


class SlowStore:
    def __init__(self):
        self.time = 0.0
        self._answers = []
        self._stores = ObjectStores(lambda _: self, SimpleNamespace(now=lambda: self.time), "here", dict, 1)

    def put(self, _name, _content, done):
        self._answers.append(done)

    def is_in_time(self, seconds, result=None):
        """Upload a small object, which takes this long."""
        results = []
        self._stores.at("").put("name", b"content", results.append)
        self.time += seconds
        self._stores.advance(self.time)
        self._answers.pop()(result)
        return results == [None]


def test_late_success_stretches_the_limit_for_a_while():
    store = SlowStore()
    assert [store.is_in_time(15) for _ in range(50)] == [False] + [True] * 49
    store.time += STRETCHED_S
    assert not store.is_in_time(15)


def test_one_hung_transfer_stretches_the_limit_only_a_step():
    store = SlowStore()
    assert [store.is_in_time(60) for _ in range(3)] == [False, False, True]


def test_late_failure_does_not_stretch_the_limit():
    store = SlowStore()
    store.is_in_time(15, CorgiError("backup-store-failed"))
    assert not store.is_in_time(15)
