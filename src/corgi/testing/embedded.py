"""An in-process broker: a real single node, with its log on disk and a loopback port.

It is meant for tests and small jobs. There is no replication: acknowledged messages are only on this machine's disk.
"""

import logging
import secrets
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from corgi.base.auth.credentials import new_credentials
from corgi.base.auth.directory import UserRecord
from corgi.base.auth.security import OPEN, Security
from corgi.base.ids import NodeId
from corgi.base.ports import Clock
from corgi.broker.options import NodeOptions
from corgi.client.core.links import Address
from corgi.client.corgi import Connecting, Corgi, connect
from corgi.client.transport.shell import Shell
from corgi.server.runtime.drive import Driver, FolderWriter
from corgi.server.runtime.folder import Folder
from corgi.server.runtime.watchdog import watching_loop

NODE = NodeId(1)
GROUPS = 4  # Paxos groups of a new broker; an existing data folder keeps its count
MEMORY_GROUPS = 1
LOOPBACK = "127.0.0.1"
KAFKA = "default"  # name of the Kafka listener

logger = logging.getLogger("corgi.embedded")


class Broker:
    """A single node that runs on the current event loop and listens on a free port.

    Use it as an asynchronous context manager, or call ``start`` and ``stop``.

    Args:
        folder: The data folder, which is initialised if new and reused otherwise. None selects a temporary folder that
            is removed when the broker stops.
        groups: The number of Paxos groups of a new data folder.
        kafka: Also serve Kafka clients, on a second free port.
        admin_password: Require a login on both ports, and give the administrator "admin" this password.

    Attributes:
        servers: The address to pass to ``corgi.connect``.
        kafka_servers: The ``bootstrap.servers`` for Kafka clients.
    """

    def __init__(
        self,
        folder: str | Path | None = None,
        *,
        groups: int = GROUPS,
        kafka: bool = False,
        admin_password: str | None = None,
    ) -> None:
        self._security = OPEN if admin_password is None else _security(admin_password)
        self.servers = ""
        self.kafka_servers = ""
        self._kafka = kafka
        self._wanted = None if folder is None else Path(folder)
        self._groups = groups
        self._temporary: Path | None = None
        self._folder: Folder | None = None
        self._driver: Driver | None = None
        self._clock: Clock | None = None  # the fixture sets its own
        self._watching = ExitStack()

    async def start(self) -> None:
        """Start the broker.

        Raises:
            CorgiError: For example "data-folder-in-use".
        """
        if self._wanted is None:
            self._temporary = Path(tempfile.mkdtemp(prefix="corgi-"))
        path = self._wanted or self._temporary
        assert path is not None
        try:
            self._folder = _open(path, self._groups)
            self._driver = Driver(
                _options(self._folder),
                self._folder.path,
                host=LOOPBACK,
                recovered=self._folder.mark_recovered,
                notes=FolderWriter.of(self._folder),
                clock=self._clock,
                security=self._security,
                kafka_listen={KAFKA: (LOOPBACK, 0)} if self._kafka else {},
            )
            port = await self._driver.start()
            self._watching.enter_context(watching_loop(_log_stuck_loop))
            await self._driver.wait_until_founded()
        except BaseException:
            await self.stop()
            raise
        self.servers = f"{LOOPBACK}:{port}"
        Shell.embedded.add(address := Address(LOOPBACK, port))
        self._watching.callback(Shell.embedded.discard, address)
        if self._kafka:
            self.kafka_servers = f"{LOOPBACK}:{self._driver.kafka.ports[KAFKA]}"

    async def stop(self) -> None:
        """Stop the broker and release its data folder. Safe to call twice."""
        driver, self._driver = self._driver, None
        folder, self._folder = self._folder, None
        temporary, self._temporary = self._temporary, None
        try:
            if driver is not None:
                await driver.stop()
        finally:
            self._watching.close()
            if folder is not None:
                folder.close()
            if temporary is not None:
                shutil.rmtree(temporary, ignore_errors=True)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()


def _log_stuck_loop(stack: str) -> None:
    logger.error("the event loop of the embedded broker is stuck, so the broker does not respond:\n%s", stack)


def _security(password: str) -> Security:
    credentials = new_credentials(password.encode(), secrets.token_bytes)
    mechanisms = tuple([credential.mechanism for credential in credentials])
    admin = UserRecord("admin", tuple(map(str, credentials)), admin=True)
    return Security((), {KAFKA: mechanisms}, native="required", first_admin=admin)


class Embedded:
    """The result of ``embedded``. ``async with`` yields a connected client, whose ``servers`` is the address."""

    def __init__(self, broker: Broker, options: dict[str, Any]) -> None:
        self._broker = broker
        self._options = options
        self._connecting: Connecting | None = None

    async def __aenter__(self) -> Corgi:
        await self._broker.start()
        try:
            self._connecting = connect(self._broker.servers, **self._options)
            return await self._connecting.__aenter__()
        except BaseException:
            await self._broker.stop()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._connecting is not None:
                await self._connecting.__aexit__(kind, error, trace)
        finally:
            await self._broker.stop()


def embedded(folder: str | Path | None = None, **options: Any) -> Embedded:
    """Run a single-node broker in this process and connect to it: ``async with corgi.embedded() as mq``.

    Args:
        folder: The data folder. None selects a temporary one.
        **options: Passed to ``corgi.connect``.

    Returns:
        An asynchronous context manager that yields the client and stops the broker on exit.
    """
    return Embedded(Broker(folder), options)


def _open(path: Path, groups: int) -> Folder:
    if (path / "node.json").exists():
        return Folder.open(path, NODE)
    return Folder.bootstrap(path, secrets.token_bytes(16), NODE, groups, memory_groups=MEMORY_GROUPS)


def _options(folder: Folder) -> NodeOptions:
    return NodeOptions(
        node=folder.node,
        cluster=folder.cluster,
        incarnation=folder.incarnation,
        boot=folder.boot,
        members=(folder.node,),
        groups=folder.groups,
        memory_groups=folder.memory_groups,
        level=folder.level,
        gone=folder.gone,
        recovering=folder.recovering,
        memory_lost=folder.memory_lost,
        clock_hold_s=0.0,  # a laptop sleeps, and tests move the clock on purpose
        software="corgi-embedded",
    )
