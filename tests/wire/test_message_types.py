"""The catalog of message types, and the extended frames of types above 255."""

from typing import ClassVar

import pytest

from corgi.base.errors import BY_NUMBER, CorgiError, InvariantError
from corgi.base.ids import NodeId
from corgi.wire import catalog, client_session, session
from corgi.wire import messages as m
from corgi.wire.client_session import CallerSession
from corgi.wire.codec import Codec
from corgi.wire.frame import EXTENDED, Frame, encode_frame
from corgi.wire.ranges import check_range
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import ServerSession


class Double(m.WireRequest, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 639
    number: int

    def check(self) -> None:
        check_range("number", self.number, 0, 100)


class DoubleReply(m.WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 767
    number: int


class Connection:
    """Both sides of a connection whose client knows ``Double``. The node answers that and Ping."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(catalog.REQUESTS, Double.TYPE, Double)
        monkeypatch.setattr(client_session, "_REPLIES", Codec({**catalog.REPLIES, DoubleReply.TYPE: DoubleReply}))
        self.client = CallerSession(Scratch())
        self.node = ServerSession(bytes(16), NodeId(1), "corgi 0.5.0")
        self._receiver = Receiver(Scratch())
        self.client.hello()
        self._exchange()

    def ask(self, message: m.WireRequest) -> m.WireMessage:
        correlation = self.client.request(message)
        [answer] = self._exchange()
        assert answer.correlation == correlation
        return answer.message

    def _exchange(self) -> list[client_session.Answer]:
        for frame in self._receiver.feed(b"".join(self.client.outbox.take())):
            if request := self.node.request(frame):
                reply = DoubleReply(2 * request.message.number) if type(request.message) is Double else m.Pong()
                self.node.reply(request.correlation, reply)
        data = b"".join(self.node.outbox.take())
        self.client.get_buffer()[: len(data)] = data
        return self.client.received(len(data))


class CodecOfRelease5(Codec):
    """Releases up to 0.5.0 treat an extended frame like any other of an unknown type."""

    def decode(self, frame: Frame) -> m.WireMessage:
        if frame.type not in catalog.REQUESTS:
            raise CorgiError("unsupported-version", f"unknown frame type {frame.type}")
        return super().decode(frame)


def test_extended_request_is_checked_and_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = Connection(monkeypatch)
    monkeypatch.setattr(session, "_REQUESTS", Codec(catalog.REQUESTS))
    assert connection.ask(Double(21)) == DoubleReply(42)
    assert BY_NUMBER[connection.ask(Double(101)).error].code == "invalid-argument"


@pytest.mark.parametrize("codec", [Codec, CodecOfRelease5])
def test_older_node_refuses_an_extended_request_and_stays_connected(
    monkeypatch: pytest.MonkeyPatch, codec: type[Codec]
) -> None:
    monkeypatch.setattr(session, "_REQUESTS", codec(catalog.REQUESTS))
    connection = Connection(monkeypatch)
    refusal = connection.ask(Double(21))
    assert BY_NUMBER[refusal.error].code == "unsupported-version"
    assert "does not support the Double request" in refusal.message
    assert connection.ask(m.Ping()) == m.Pong()


def test_extended_frame_has_its_type_before_the_header() -> None:
    assert encode_frame(Double.TYPE, Double(5), 9, 0).hex(" ", 4) == "00000010 00000009 00000004 7f000000 027f9105"


@pytest.mark.parametrize("header", [b"", b"\x01", b"\x00\x0e\x90", b"\x00\x7f\x02\x7f\x91\x05"])
def test_extended_frame_without_a_long_type_is_unknown(header: bytes) -> None:
    codec = Codec({m.Ping.TYPE: m.Ping, Double.TYPE: Double})
    with pytest.raises(CorgiError) as raised:
        codec.decode(Frame(EXTENDED, 1, memoryview(header), memoryview(b"")))
    assert raised.value.code == "unsupported-version"


def test_catalog_finds_requests_and_their_replies() -> None:
    assert catalog.by_type([Double, DoubleReply]) == ({639: Double}, {767: DoubleReply})
    assert catalog.reply_of(m.Fetch) is m.FetchReply
    assert catalog.reply_of(m.DeleteTopic) is m.TopicReply


@pytest.mark.parametrize(
    ("base", "number", "text"),
    [
        (m.WireRequest, 639, "Double and Other both have the type 639"),
        (m.WireRequest, 300, "Other needs a reply with the type 428"),
        (m.WireRequest, 400, "Other cannot have the type 400"),
        (m.WireRequest, EXTENDED, "Other cannot have the type 127"),
        (m.WireRequest, 65_536, "Other cannot have the type 65536"),
        (m.WireMessage, 300, "Other cannot have the type 300"),
    ],
)
def test_catalog_refuses_a_wrong_type(base: type, number: int, text: str) -> None:
    class Other(base, frozen=True):
        TYPE: ClassVar[int] = number

    with pytest.raises(InvariantError, match=text):
        catalog.by_type([Double, DoubleReply, Other])
