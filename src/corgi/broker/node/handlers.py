"""The handlers of native requests, made from the methods that services declare (``access/declarations``)."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.declarations import Declaration, DeclaredMethod, Feature, declared_methods
from corgi.broker.service.doubts import after_wait
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.replies import answer, failure_reply
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.service import Service
from corgi.wire.catalog import reply_of
from corgi.wire.writes import WRITES

Handler = Callable[[ClientSession, int, Message, memoryview], None]


def handlers_of(service: Service, host: ServiceHost, router: PartitionRouter) -> Iterator[tuple[Declaration, Handler]]:
    """Yield each request that the service or one of its parts declares, with its handler."""
    for owner in (service, *service.handler_parts()):
        for declared in declared_methods(owner):
            handler = _as_handler(getattr(owner, declared.name), declared, host)
            feature = declared.declaration.feature
            if feature is not None:
                handler = _requiring(feature, handler, host, router)
            yield declared.declaration, handler


def _as_handler(method: Callable[..., Any], declared: DeclaredMethod, host: ServiceHost) -> Handler:
    """Adapt a declared method to the arguments with which the node calls every handler."""
    if declared.returns_reply:
        return _driven(method, declared, host)
    if declared.takes_payload:
        return method
    return lambda client, correlation, message, _: method(client, correlation, message)


def _driven(method: Callable[..., Awaitable[Any]], declared: DeclaredMethod, host: ServiceHost) -> Handler:
    failed = failure_reply(reply_of(declared.declaration.request))

    def start(client: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        if declared.takes_payload:
            reply = method(client, message, payload)
        else:
            reply = method(client, message)
        host.driver.spawn(answer(client, correlation, reply, failed))

    def start_write(client: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        reply = method(client, message, payload) if declared.takes_payload else method(client, message)
        has_waited = False

        async def outcome() -> Any:
            routine = host.driver.current()
            try:
                return await reply
            except CorgiError as error:
                if has_waited and is_refusal(error):
                    raise after_wait(message, error, has_written=routine.has_written) from None
                raise

        host.driver.spawn(answer(client, correlation, outcome(), failed))
        has_waited = True

    return start_write if declared.declaration.request in WRITES else start


def _requiring(feature: Feature, handler: Handler, host: ServiceHost, router: PartitionRouter) -> Handler:
    """Refuse the request below the feature's level. Levels only rise, so the check holds across the handler's waits."""

    def checked(client: ClientSession, correlation: int, message: Message, payload: memoryview) -> None:
        host.require_level(_level_for(message, feature, host, router), feature.level, feature.name)
        handler(client, correlation, message, payload)

    return checked


def _level_for(message: Any, feature: Feature, host: ServiceHost, router: PartitionRouter) -> Level:
    """Return the level of the Paxos group of the request's partition.

    Clients do not retry "unsupported-version", and a node that lags may not know the level yet. So the router's errors
    come first, and so does "not-leader".
    """
    number = router.group_to_read(message.topic, message.partition)
    if number >= len(host.groups):
        raise CorgiError("partition-not-open", f"this node has not started Paxos group {number} yet")
    group = host.groups[number]
    if group.level < feature.level and not (group.is_serving and group.replica.leading):
        if group.is_serving and not group.replica.route():  # an idle Paxos group elects a leader only for a command
            host.submit(number, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
        raise CorgiError("not-leader", f"this node does not lead Paxos group {number}")
    return group.level
