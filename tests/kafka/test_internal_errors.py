"""An unexpected exception in a Kafka request closes only its connection."""

from types import SimpleNamespace

import pytest
from kafka_world import KafkaNode

from corgi.broker.kafka.session import KafkaSession
from corgi.broker.kafka.table import APIS
from corgi.lab.sim.injected import admit_injected
from injection import raise_injected, set_aside

API_VERSIONS = 18


def test_every_api_fails_alone() -> None:
    world = KafkaNode()
    world.node.scopes.admit = admit_injected
    other = world.client()
    for api in APIS.values():
        client = world.client()
        failing = SimpleNamespace(key=api.key, name=api.name, handle=raise_injected)
        call = SimpleNamespace(api=failing, size=1, quiet=False)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(KafkaSession, "_read", lambda *_, call=call: call)
            client.take(b"")
        assert f"request Kafka {api.name} failed" in client.failure.message
        assert ("request", f"request Kafka {api.name}") in set_aside(world.node)
        other.send(API_VERSIONS, 0, b"")
        assert len(other.answers()) == 1
    world.node.wait(2.0)
    assert world.node.counters["internal_errors"] == len(APIS)
