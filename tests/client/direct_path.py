"""Helpers for tests of the direct path of blocking publishes."""

import pytest

from corgi.client.publish.direct import DirectPublisher
from waiting import eventually_sync


def count_direct(monkeypatch: pytest.MonkeyPatch) -> list:
    """Return a list that receives the result of each direct publish: a receipt, or a handover."""
    results = []
    send = DirectPublisher._send

    def recording(*arguments):
        results.append(send(*arguments))
        return results[-1]

    monkeypatch.setattr(DirectPublisher, "_send", recording)
    return results


def warm_up(publish, direct: list) -> int:
    """Call ``publish`` until one of its calls is confirmed directly, and return how often it was called."""
    calls = 0

    def is_direct():
        nonlocal calls
        direct.clear()
        publish()
        calls += 1
        return any(hasattr(result, "offset") for result in direct)

    eventually_sync(is_direct)
    direct.clear()
    return calls
