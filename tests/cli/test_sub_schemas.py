"""``corgi sub`` with a schema registry."""

import json
from collections.abc import Iterator

import pytest

import corgi
from corgi.cli.main import main
from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker
from schema_support import fake_registry, framed, order

pytestmark = pytest.mark.long

UNKNOWN = framed(99, b"\xff")


@pytest.fixture(scope="module")
def command() -> Iterator[list[str]]:
    """The words that print a decodable message, two of an unknown schema, and a plain one."""
    thread, broker = LoopThread(), Broker(groups=1)
    try:
        thread.call(broker.start)
        with corgi.connect_sync(broker.servers) as mq:
            mq.topics.create("orders")
            mq.publish("orders", order("ada", 2), key=order("key", 0))
            mq.publish_many("orders", [UNKNOWN, UNKNOWN + b"!", b"plain"])
        with fake_registry() as registry:
            addresses = ["--cluster", broker.servers, "--schema-registry", registry.url]
            yield ["sub", "orders", "--start", "earliest", "--count", "4", *addresses]
        thread.call(broker.stop)
    finally:
        thread.close()


def test_a_format_shows_json_or_else_bytes_and_one_warning(
    command: list[str], capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    assert main([*command, "--format", "%k|%v", "--group", "g"]) == 0
    out, err = capsysbinary.readouterr()
    first, *others = out.splitlines()
    assert first == b'{"who":"key","tickets":0}|{"who":"ada","tickets":2}'
    assert others == [b"|" + UNKNOWN, b"|" + UNKNOWN + b"!", b"|plain"]
    assert err.count(b"warning") == err.count(b"the value at 0@1 is shown as bytes") == 1


def test_json_output_has_the_schema_or_the_reason(
    command: list[str], capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    assert main([*command, "--output", "json"]) == 0
    good, bad, _, plain = map(json.loads, capsysbinary.readouterr().out.splitlines())
    assert (json.loads(good["value"]), good["value_schema_id"]) == ({"who": "ada", "tickets": 2}, 1)
    assert (bad["value_base64"], bad["value_error"]) == ("AAAAAGP/", "the registry does not have schema 99")
    assert (plain["value"], "value_error" in plain) == ("plain", False)
