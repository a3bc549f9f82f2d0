"""InitProducer requests. If a millisecond's ids are used up, the request is answered in the next millisecond."""

from typing import override

from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.new_producers import NewProducers
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.service import Service
from corgi.wire.messages import InitProducer, InitProducerReply

NEXT_MILLISECOND_S = 0.001


class ProducerRequests(Service):
    """Issues producer ids to clients."""

    def __init__(self, host: ServiceHost, producers: NewProducers, names: ProducerNameLog) -> None:
        self._host = host
        self._producers = producers
        self._names = names
        self._waiting: list[tuple[ClientSession, int, InitProducer]] = []

    @handles(InitProducer, permission=logged_in)
    def received(self, client: ClientSession, correlation: int, message: InitProducer) -> None:
        if self._producers.ready:
            self._give(client, correlation, message)
        else:
            self._producers.prepare().when_done(lambda _: self._give(client, correlation, message))

    def _give(self, client: ClientSession, correlation: int, message: InitProducer) -> None:
        if client.closed:
            return
        number = self._producers.next()
        if number is None:
            self._waiting.append((client, correlation, message))
            self.wake()
        else:
            client.reply(correlation, InitProducerReply(number, 0))
            self._names.note(number, 0, message.name)

    @override
    def client_closed(self, client: ClientSession) -> None:
        self._waiting = [waiter for waiter in self._waiting if waiter[0] is not client]

    @override
    def advance(self, now: float) -> None:
        waiting, self._waiting = self._waiting, []
        for client, correlation, message in waiting:
            self._give(client, correlation, message)

    @override
    def next_deadline(self) -> float | None:
        return self._host.clock.now() + NEXT_MILLISECOND_S if self._waiting else None
