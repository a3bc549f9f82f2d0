"""The threads for requests to the object store."""

import queue
import threading

import pytest

from corgi.base.errors import CorgiError
from corgi.server.runtime import object_store
from corgi.server.runtime.object_store import SAME_HUNG_MAX, THREADS_MAX, ThreadedObjectStores
from waiting import PATIENCE_S


class Store:
    def __init__(self, location):
        if location != "/store":
            raise CorgiError("invalid-argument", "no such location")
        self.released = RELEASED

    def get(self, name, _span):
        if name.startswith("hung"):
            self.released.wait(PATIENCE_S)
        if name == "absent":
            raise CorgiError("backup-damaged")
        return {"bug": None}.get(name, name).encode()


RELEASED = threading.Event()


class Reader:
    def __init__(self):
        self.events = queue.SimpleQueue()
        self.stores = ThreadedObjectStores(Store, self.events.put)

    def start(self, name, location="/store"):
        results = []
        self.stores.open(location).get(name, None, results.append)
        return results

    def get(self, name, location="/store"):
        results = self.start(name, location)
        while not results:
            self.events.get(timeout=PATIENCE_S)()
        return results[0]


@pytest.fixture
def reader():
    RELEASED.clear()
    reader = Reader()
    yield reader
    reader.stores.close()
    RELEASED.set()


def test_hung_requests_delay_no_other(reader):
    for number in range(20):
        reader.start(f"hung-{number}")
    assert reader.get("other") == b"other"


def test_many_identical_requests_are_all_served(reader, monkeypatch):
    monkeypatch.setattr(object_store, "HUNG_S", 3_600.0)
    monkeypatch.setattr(object_store, "QUEUED_S", 3_600.0)
    results = [reader.start("hung") for _ in range(2 * THREADS_MAX)]
    RELEASED.set()
    while not all(results):
        reader.events.get(timeout=PATIENCE_S)()
    assert results == [[b"hung"]] * 2 * THREADS_MAX


def test_repetitions_of_a_hung_request_are_refused(reader, monkeypatch):
    monkeypatch.setattr(object_store, "HUNG_S", 0.0)
    for _ in range(SAME_HUNG_MAX):
        reader.start("hung")
    assert "have not ended" in reader.get("hung").message


def test_every_failure_is_an_answer(reader):
    assert reader.get("absent") is None
    assert reader.get("bug").code == reader.get("name", "/elsewhere").code == "backup-store-failed"
