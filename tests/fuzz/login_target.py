"""Fuzz targets for the native login: unauthenticated frames sent to a node, and a node's challenge to a client."""

from collections.abc import Sequence
from typing import Any

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.credentials import SCRAM_SHA_256
from corgi.base.auth.directory import UserRecord
from corgi.base.auth.scram_client import ScramClient
from corgi.base.auth.security import Security
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.wire import messages as m
from corgi.wire import user_messages as u
from corgi.wire.frame import encode_frame
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import ServerSession
from one_node import OneNode

_SCRATCH = Scratch()


class Stranger:
    """A connection without credentials. Whatever it sends, it must not be admitted or learn anything."""

    remote, certificate, closed = "192.0.2.1:1", "", False
    certificate_times = CertificateTimes()

    def reply(self, _correlation: int, response: Any, _payload: Sequence[Any] = ()) -> None:
        assert isinstance(response, u.LoginReply | m.Pong | m.ErrorReply)

    def admit(self) -> None:
        raise AssertionError("a stranger was admitted")

    def protocol_failed(self, _error: CorgiError) -> None:
        self.closed = True


def streams() -> list[bytes]:
    scram = [u.Login(u.SCRAM, b"n,,n=admin,r=abc"), u.Login(u.SCRAM, b"c=biws,r=abc,p=" + b"A" * 43 + b"=")]
    talks = [scram, [u.Login(u.TOKEN, b"corgi_abc")], [u.Login(u.CERTIFICATE), m.Ping(), m.Metadata()]]
    return [
        b"".join(
            [encode_frame(one.TYPE, one, at, 0) for at, one in enumerate([m.Hello(1, m.NATIVE_VERSION), *talk], 1)]
        )
        for talk in talks
    ]


def log_in(data: bytes) -> None:
    node, port, session = OneNode(groups=1), Stranger(), ServerSession(b"c" * 16, NodeId(1))
    users = node.services.users
    users.declarations = node.requests.declarations
    users.dispatch = node.requests.received
    users.authority.configure(Security(native="required", first_admin=UserRecord("admin", admin=True)))
    guard, receiver = users.guard(port), Receiver(_SCRATCH)  # type: ignore[arg-type]
    for frame in receiver.feed(data):
        request = session.request(frame)
        if request is not None and not port.closed:
            node.requests.received(guard, *request)
    if receiver.failure is not None:
        raise receiver.failure


def challenges() -> list[bytes]:
    return [b"r=abcdef,s=c2FsdA==,i=4096"]


def answer(data: bytes) -> None:
    ScramClient("admin", b"secret", "abc", lambda _: bytes(32)).final(SCRAM_SHA_256, data)
