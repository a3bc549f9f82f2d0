"""Lookups in a schema registry, and the limits of the process that decodes."""

import socket
from collections.abc import Iterator

import pytest

from corgi.base.errors import CorgiError
from corgi.gateway.schemas import decoder, registry
from corgi.gateway.schemas.decoder import Decoder
from corgi.gateway.schemas.registry import RETRY_S, Registry
from schema_support import CHAIN, NULLS, SCHEMAS, FakeRegistry, avro, fake_registry, framed, order

pytestmark = pytest.mark.long


@pytest.fixture
def server() -> Iterator[FakeRegistry]:
    with fake_registry() as running:
        yield running


def test_schemas_come_with_their_references_and_are_cached(server: FakeRegistry) -> None:
    schemas = Registry(server.url + "/")
    assert {number: schemas.schema(number) for number in SCHEMAS} == SCHEMAS
    server.answers.clear()
    assert {number: schemas.schema(number) for number in SCHEMAS} == SCHEMAS


def test_the_url_may_have_credentials_and_a_path(server: FakeRegistry) -> None:
    server.answers["/v1/schemas/ids/1"] = 401
    with pytest.raises(CorgiError, match="check the credentials") as raised:
        Registry(server.url.replace("//", "//ada:p%40ss@") + "/v1").schema(1)
    assert server.requests == [("/v1/schemas/ids/1", "Basic YWRhOnBAc3M=")]
    assert "p@ss" not in str(raised.value)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (404, "does not have schema 9"),
        (302, "HTTP 302"),
        (["html"], "is not a schema"),
        ({"schema": "x" * 2000}, "more than 1000 bytes"),
        ({"schema": "", "references": [{"name": "a", "subject": "a", "version": 1}]}, "referenced schema 'a'"),
        ({"schema": "", "references": [{"name": str(i), "subject": "o", "version": 3} for i in range(3)]}, "too many"),
    ],
    ids=range(6),
)
def test_a_failed_lookup_has_a_reason_and_is_repeated_later(
    server: FakeRegistry, monkeypatch: pytest.MonkeyPatch, answer: object, reason: str
) -> None:
    monkeypatch.setattr(registry, "SCHEMA_BYTES_MAX", 1000)
    monkeypatch.setattr(registry, "REFERENCES_MAX", 2)
    now = [0.0]
    schemas = Registry(server.url, lambda: now[0])
    for server.answers["/schemas/ids/9"] in (answer, {"schema": '"int"'}):
        with pytest.raises(CorgiError, match=reason):
            schemas.schema(9)
    assert schemas.schema(1) == SCHEMAS[1]
    now[0] = RETRY_S
    assert schemas.schema(9).kind == "AVRO"


def test_circular_references_end(server: FakeRegistry) -> None:
    server.answers["/subjects/o/versions/3"] = server.answers["/schemas/ids/4"]
    assert len(Registry(server.url).schema(4).texts) == 2


def test_an_unreachable_registry_is_a_reason() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with Decoder(f"http://127.0.0.1:{unused.getsockname()[1]}") as decoding:
            found = decoding.decode([framed(1, b""), framed(2, b""), b"plain", None])
    assert ["unreachable" in one.reason for one in found.values()] == [True, True]


@pytest.mark.parametrize("url", ["localhost:8081", "file:///etc", "http://", "http://u:secret@h:x", "http://h?a=b"])
def test_a_malformed_url_is_refused(url: str) -> None:
    with pytest.raises(CorgiError, match="URL") as raised:
        Decoder(url)
    assert "secret" not in str(raised.value)


def test_missing_libraries_name_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decoder, "find_spec", lambda _: None)
    with pytest.raises(CorgiError, match=r"pip install '\.\[schemas\]'"):
        Decoder("http://localhost")


def test_a_message_that_exhausts_the_decoder_affects_only_itself(server: FakeRegistry) -> None:
    endless, deep = framed(NULLS, avro("long", 10**7) + b"\0"), framed(CHAIN, b"\x02" * 1_000_000)
    messages = [order("a", 1), endless, deep, order("b", 2)]
    with Decoder(server.url, cpu_s=0.1) as decoding:
        found = decoding.decode(messages)
    assert [bool(found[message].reason) for message in messages] == [False, True, True, False]
    assert "more than 0.1 s" in found[endless].reason


def test_a_call_stops_at_its_limits_and_the_next_one_works(
    server: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decoder, "CALL_BYTES_MAX", 1)
    first, second, third = order("a", 1), order("b", 2), order("c", 3)
    with Decoder(server.url) as decoding:
        assert "used up" in decoding.decode([first], timeout_s=0)[first].reason
        assert [bool(one.reason) for one in decoding.decode([first, second]).values()] == [False, True]
        assert decoding.decode([third])[third].text == b'{"who":"c","tickets":3}'
