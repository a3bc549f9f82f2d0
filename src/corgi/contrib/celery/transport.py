"""The Kombu transport. All connections of a process share one Corgi client, which reconnects on its own."""

import itertools
import os
import time
from contextlib import suppress
from typing import Any

from amqp.exceptions import RecoverableConnectionError
from celery.exceptions import BackendError
from kombu.exceptions import ChannelError, OperationalError
from kombu.transport import base

from corgi import CorgiError, __version__
from corgi.contrib.celery.broker import Broker, broker_of
from corgi.contrib.celery.channel import EXCHANGE_TYPES, Channel
from corgi.contrib.celery.errors import ClusterUnavailable, translated
from corgi.contrib.celery.outages import History, attempt_s, command_timeout_s, connecting_limit, is_in_task, patience_s
from corgi.contrib.celery.records import Envelope
from corgi.contrib.celery.settings import Cluster, masked, without_secrets
from corgi.contrib.celery.sources import Waker
from corgi.contrib.jobs.pending_results import PendingResults
from corgi.contrib.private import celery as private

DRIVER = "corgi"
DELIVERING_S = 0.005  # how long deliveries may keep the worker's event loop from its other work


class Management(base.Management):  # type: ignore[misc]
    """The source of `celery list bindings`."""

    def get_bindings(self) -> Any:
        return self.transport.client.default_channel.get_bindings()


class Transport(base.Transport):  # type: ignore[misc]
    """A Kombu connection to a Corgi cluster.

    Attributes:
        temporary: The exchanges and routing keys that each temporary queue of this connection is bound to.
    """

    Management = Management
    can_parse_url = True
    driver_type = driver_name = DRIVER
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)
    recoverable_connection_errors = (ClusterUnavailable, RecoverableConnectionError)  # Kombu's, for a closed channel
    connection_errors = (*recoverable_connection_errors, OperationalError, BackendError)  # a worker then reconnects
    channel_errors = (ChannelError,)
    recoverable_channel_errors = ()

    def __init__(self, client: Any, **_: Any) -> None:
        super().__init__(client)
        self.temporary: dict[str, list[tuple[str, str]]] = {}
        self._channels: list[Channel] = []
        self._turn = 0  # the channel that delivers next
        self._channel_ids = itertools.count(1)
        self._cluster: Cluster | None = None
        self._broker: Broker | None = None
        self._waker: tuple[int, Waker] | None = None  # with the process that it belongs to
        self._hub: Any = None
        self._declared: set[int] = set()  # Kombu's declarations up to the last publish
        self._history: History | None = None  # of the cluster in which Kombu has made its declarations

    @property
    def broker(self) -> Broker:
        if self._broker is None or self._broker.client.closed:
            try:
                self._cluster = self._cluster or _cluster_of(self.client)
                self._broker = broker_of(self._cluster)
            except CorgiError as error:
                raise translated(error) from None
        self._broker.client.connection.serves_tasks |= is_in_task()
        return self._broker

    def discover(self) -> None:
        with suppress(CorgiError):  # the worker reports it when it connects
            _cluster_of(self.client).discover()

    @property
    def waker(self) -> Waker:
        if self._waker is None or self._waker[0] != os.getpid():
            self._waker = os.getpid(), Waker()
        return self._waker[1]

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        url = self.client.alt[0] if self.client.alt else uri or ""
        url = url if "://" in url else f"corgi://{url}"
        return url if include_password else masked(url, mask)

    def establish_connection(self) -> Transport:
        """Wait for a node, except in a task's publish, whose attempts wait themselves.

        Kombu would end that publish after `broker_connection_timeout`, whatever its retry policy.
        """
        broker = self.broker
        if (timeout_s := command_timeout_s()) is not None:
            _await_node(broker, timeout_s)
        elif not (is_in_task() and private.is_publishing()):
            _await_node(broker, patience_s(broker.cluster.publish_timeout_s))
        elif broker.client.connection.current is not None:
            with suppress(ClusterUnavailable):
                _await_node(broker, 0)  # notices a replaced cluster
        self._history = broker.history
        self.client.declared_entities.update(broker.declared)
        return self

    def publish(self, message: Envelope, timeout_s: float | None) -> None:
        broker = self.broker
        self._history = self._history or broker.history  # a task's publish may have made the first connection
        if new := self.client.declared_entities - self._declared:
            self._declared |= new
            if not message.route[0] and self._history == broker.history and not self.temporary:
                broker.declared.update(new)
        if message.route[0].endswith(".pidbox"):
            timeout_s = timeout_s or command_timeout_s()
        try:
            pending = PendingResults.of(broker.client)
            if (earlier := pending.unstored()) and is_in_task():  # the new task may read their results
                wait_s = attempt_s(broker.cluster.publish_timeout_s)
                broker.client.wait_for(lambda: pending.until_stored(earlier, wait_s))
            broker.publish(message, self._history, timeout_s)
        except CorgiError as error:
            if self._history != broker.history:
                self._history = broker.history
                self.client.declared_entities.clear()
            raise translated(error) from None

    def close_connection(self, connection: Transport) -> None:
        self.unregister_from_event_loop(connection, self._hub)
        for channel in list(self._channels):
            channel.close()

    def create_channel(self, connection: Transport) -> Channel:
        channel = Channel(self, next(self._channel_ids))
        self._channels = [*self._channels, channel]
        return channel

    def close_channel(self, channel: Channel) -> None:
        self._channels = [one for one in self._channels if one is not channel]

    def drain_events(self, connection: Transport, timeout: float | None = None, **_: Any) -> None:
        """Deliver one message. Raises TimeoutError, which is `socket.timeout`, if none arrives in time."""
        waker, deadline = self.waker, None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one(waker):
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            waker.wait(left)
        if self.broker.client.green:
            time.sleep(0)  # a full buffer must not starve the other greenlets

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.waker.fd, self._on_readable, self.waker)

    def unregister_from_event_loop(self, connection: Transport, loop: Any) -> None:
        hub, self._hub = self._hub, None
        if hub is not None and self._waker is not None and self._waker[0] == os.getpid():
            hub.remove(self._waker[1].fd)

    def _on_readable(self, waker: Waker) -> None:
        deadline = time.monotonic() + DELIVERING_S
        while self._deliver_one(waker) and time.monotonic() < deadline:
            pass

    def _deliver_one(self, waker: Waker) -> bool:
        """Deliver a message if there is one. Afterwards the waker is readable if more are waiting."""
        channels = self._channels
        for at in range(self._turn, self._turn + len(channels)):
            if channels[at % len(channels)].deliver_one():
                self._turn = at % len(channels) + 1
                return True
        waker.clear()
        if any(channel.has_messages for channel in self._channels):
            waker.wake()
        return False


def _await_node(broker: Broker, wait_s: float) -> None:
    try:
        broker.client.wait_for(lambda: broker.connected(wait_s), limit=connecting_limit(broker.client, wait_s))
    except CorgiError as error:
        raise translated(error) from None


def _cluster_of(connection: Any) -> Cluster:
    """Read a Kombu connection's settings, and move secrets to its `password`: `inspect stats` publishes the rest."""
    host = connection.hostname or ""
    if host and connection.port and "://" not in host:
        host = f"{host}:{connection.port}"
    cluster = Cluster(
        connection.alt or [host],
        connection.transport_options,
        ssl=connection.ssl,
        user=connection.userid,
        secret=connection.password,
        connect_timeout_s=connection.connect_timeout,
    )
    if connection.hostname != (public := without_secrets(connection.hostname or "")) and public:
        endpoint = cluster.endpoint
        connection.hostname = public
        connection.userid, connection.password = endpoint.user or None, endpoint.password or endpoint.token
    if cluster.options.token is not None or callable(cluster.token):
        connection.transport_options = dict(connection.transport_options)  # the original is Celery's configuration
        connection.transport_options.pop("token", None)
        connection.userid = None
        connection.password = cluster.token
    return cluster
