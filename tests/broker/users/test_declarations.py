"""The declarations of native requests: completeness, conflicts and the default of denial."""

from dataclasses import replace

import pytest
from users_support import Client, started

from corgi.base.errors import BY_NUMBER, InvariantError
from corgi.base.ids import NodeId
from corgi.broker.access.declarations import Declarations, declared_methods, handles
from corgi.broker.access.permissions import logged_in
from corgi.broker.node_requests import NodeRequests
from corgi.wire import messages as m
from corgi.wire.catalog import REQUESTS


def declarations_of(owner: type) -> list:
    return [method.declaration for method in declared_methods(owner)]


def test_every_request_has_a_handler_and_a_permission() -> None:
    declarations = started(1).nodes[NodeId(1)].requests.declarations
    permitted = {kind for kind, declaration in declarations.requests.items() if declaration.permission is not None}
    assert permitted == set(REQUESTS.values()) - {m.Hello}


def test_request_without_a_permission_is_denied_to_an_administrator(monkeypatch: pytest.MonkeyPatch) -> None:
    class Forgetful:
        @handles(m.Status)
        def _send_status(self, client, correlation, message): ...

    others = [method for method in declared_methods(NodeRequests) if method.declaration.request is not m.Status]
    monkeypatch.setattr(NodeRequests, "_declared_methods", (*others, *declared_methods(Forgetful)))
    admin = Client(started(1), 1, "admin")
    assert BY_NUMBER[admin.ask(m.Status()).error].code == "permission-denied"
    assert admin.ask(m.Ping()) == m.Pong()


def test_undeclared_request_is_denied_to_an_administrator(monkeypatch: pytest.MonkeyPatch) -> None:
    others = [method for method in declared_methods(NodeRequests) if method.declaration.request is not m.Status]
    monkeypatch.setattr(NodeRequests, "_declared_methods", others)
    assert BY_NUMBER[Client(started(1), 1, "admin").ask(m.Status()).error].code == "permission-denied"


def test_declared_method_stays_an_ordinary_method() -> None:
    class Service:
        @handles(m.Ping, permission=logged_in)
        @handles(m.Status, permission=logged_in)
        def answer(self, client, correlation, message):
            return correlation

    assert Service().answer(None, 7, m.Ping()) == 7
    assert {declaration.request for declaration in declarations_of(Service)} == {m.Ping, m.Status}


def test_conflicting_declarations_are_refused() -> None:
    class Service:
        @handles(m.Status, permission=logged_in, reply_filter=lambda _check, reply: reply)
        def answer(self, client, correlation, message): ...

    [status] = declarations_of(Service)
    with pytest.raises(InvariantError, match="Status is declared twice"):
        Declarations([status, status])
    other = replace(status, request=m.Ping, filters={m.StatusReply: lambda _check, _reply: None})
    with pytest.raises(InvariantError, match="StatusReply has two different filters"):
        Declarations([status, other])
