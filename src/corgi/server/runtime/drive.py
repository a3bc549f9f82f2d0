"""The driver: runs a node in an event loop and connects it to its log, peer links, listeners and timer.

Each event is passed to the node immediately. At the end of the loop iteration the node is flushed once, then all
sockets are written, and then the log. An internal error or a disk failure stops the node: no more events are delivered
and nothing more is sent.
"""

import asyncio
import contextlib
import logging
import os
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from corgi.base.auth.security import OPEN, Security
from corgi.base.errors import BY_CODE, CorgiError, InvariantError
from corgi.base.ids import NodeId
from corgi.base.levels import Level
from corgi.base.limits import PUBLISH_TICK_MS
from corgi.base.ports import ClientSession, Clock, LogRecord, Random, Wal
from corgi.broker.kafka.context import KafkaOptions
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.node.node import Node
from corgi.broker.node.probes import lacks_majority
from corgi.broker.options import NodeOptions
from corgi.core.paxos.founding import Founding
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.node_messages import Heartbeat
from corgi.server.runtime.bounded_wait import BoundedWait
from corgi.server.runtime.buffers import uncleared
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.clock import MonotonicClock, system_random
from corgi.server.runtime.derived_files import DerivedFolder
from corgi.server.runtime.directory_file import DirectoryFile
from corgi.server.runtime.disk import DiskLog, DiskOptions
from corgi.server.runtime.disk_forecast import DiskForecast
from corgi.server.runtime.fault import fault_of, log_fatal, survive_bugs
from corgi.server.runtime.folder import PROVIDER_KEYS, Folder, fenced_error
from corgi.server.runtime.kafka import KafkaStatistics
from corgi.server.runtime.kafka_frontend import KafkaFrontend
from corgi.server.runtime.net import Listener, ListenerStatistics
from corgi.server.runtime.node_timer import NodeTimer
from corgi.server.runtime.object_store import BlockingStore, ThreadedObjectStores
from corgi.server.runtime.peers import Peers
from corgi.server.runtime.snapshots import SnapshotFiles
from corgi.server.runtime.spool import SpoolFolder
from corgi.server.runtime.store import NodeSnapshots, NodeWal, restore
from corgi.server.runtime.ticks import Ticks
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn
from corgi.wire.messages import ErrorReply, WireMessage
from corgi.wire.receiver import Scratch
from corgi.wire.tls_messages import DescribeTlsReply
lazy from corgi.server.runtime.identity.verifier import Verifier

RECOVERY_SLICE_S = 0.004  # recovery yields to the event loop after this long
FOUNDING_S = 5.0
FOUNDING_POLL_S = 0.005
ADMINISTRATOR_S = 5.0  # for the peers or an election to bring the user directory up to date
PLAINTEXT_HOSTS_MAX = 10  # in the reply to DescribeTls
STOP_S = 3.5  # time limit of a graceful shutdown

logger = logging.getLogger("corgi.node")


@dataclass(frozen=True, slots=True)
class DriverStatistics:
    """Driver statistics. ``lag_s`` is how late the last timer fired, in seconds, and ``lag_max_s`` the maximum."""

    turns: int
    lag_s: float
    lag_max_s: float
    late_timers: int
    clients: ListenerStatistics
    kafka: tuple[tuple[str, KafkaStatistics], ...] = ()  # by listener


@dataclass(frozen=True, slots=True)
class FolderWriter:
    """Callbacks that durably record node state in the data folder before they return. All may raise CorgiError."""

    memory_recovered: Callable[[], None]  # the memory groups have recovered from a power loss
    stopped: Callable[[], None]  # clean shutdown: all writes are durable
    sync_failed: Callable[[], None]  # a sync failed, so writes may be lost
    level: Callable[[Level, Iterable[NodeId]], None]  # the feature level, and the members that are gone
    founders: Callable[[Iterable[NodeId]], None]  # the nodes that first hosted the groups

    @classmethod
    def of(cls, folder: Folder) -> FolderWriter:
        """Return the callbacks of an open folder."""
        return cls(
            folder.mark_memory_recovered,
            folder.mark_clean,
            folder.mark_sync_failed,
            folder.mark_level,
            folder.mark_founders,
        )


class Driver:
    """Runs one node on the current event loop. The server uses uvloop; asyncio's own loop also works.

        driver = Driver(options, folder.path, host="127.0.0.1", port=7450, recovered=folder.mark_recovered)
        port = await driver.start()      # recovers, then joins the cluster; raises CorgiError
        await driver.wait()              # returns after stop(); raises the CorgiError that stopped the node
        await driver.stop()              # hands over leadership and closes everything; also after a failure

    The ``addresses`` given to ``start`` are the members' peer addresses, and ``options.addresses`` are those advertised
    to clients. Each defaults to the other.

    Args:
        options: The node's options, derived from the folder's identity.
        data: The data folder, locked by the caller.
        port: 0 picks a free port. ``bind`` returns it before ``start``, so that nodes can exchange addresses.
        recovered: Called once when a replaced disk can be trusted again.
        notes: Records other state in the data folder.
        security: The configured users and rules, and how each listener enforces them.
        kafka: The settings of the Kafka listeners.
        kafka_listen: The (host, port) of each Kafka listener, by name.
        tls: The certificates and the TLS mode of all ports. By default, TLS is off.
        founding: The node's incarnation, or its part in founding one. By default, that of an earlier release.
        open_store: Opens a location where old messages are kept.
        tick_s: The longest wait of a busy producer's publish for others.
    """

    def __init__(
        self,
        options: NodeOptions,
        data: Path,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        disk: DiskOptions | None = None,
        recovered: Callable[[], None] | None = None,
        notes: FolderWriter | None = None,
        clock: Clock | None = None,
        random: Random | None = None,
        make_node: Callable[..., Node] = Node,
        security: Security = OPEN,
        kafka: KafkaOptions | None = None,
        kafka_listen: Mapping[str, tuple[str, int]] | None = None,
        tls: NodeTls | None = None,
        founding: Founding | None = None,
        open_store: Callable[[str], BlockingStore] | None = None,
        tick_s: float = PUBLISH_TICK_MS / 1000,
    ) -> None:
        self._objects = None if open_store is None else ThreadedObjectStores(open_store, self._from_thread)
        self._founding = founding
        self._tick_s = tick_s
        self.must_rejoin = asyncio.Event()  # the caller must stop the node, and start over with a new disk
        self.tls = tls or NodeTls()
        self._options = options
        self._data = data
        self._host = host
        self._wanted_port = port
        self._disk_options = disk
        self._recovered = recovered
        self._note_level = notes.level if notes is not None else None
        self._level_writer = BoundedWait("corgi-level")
        self._note_founders = notes.founders if notes is not None else None
        self._notes = notes if options.memory_groups else None  # a clean shutdown matters only to memory groups
        self._sync_failed = False  # a failed sync is not yet recorded
        self._clock = clock or MonotonicClock()
        self._random = random or system_random()
        self._make_node = make_node
        self._kafka_options = kafka or KafkaOptions()
        self._security = security
        self._close_verifier: Callable[[], None] | None = None
        self._directory = DirectoryFile(data, options.cluster)
        self._kafka_listen = kafka_listen or {}
        self.kafka = KafkaFrontend(self._deliver)
        self.port = 0
        self.failure: CorgiError | None = None
        self.node: Node
        self.disk: DiskLog
        self.snapshots: SnapshotFiles
        self._spool: SpoolFolder
        self._derived: DerivedFolder
        self.peers: Peers
        self.listener: Listener | None = None
        self.client_limit: ClientLimit
        self._turn: Turn
        self._loop: asyncio.AbstractEventLoop
        self._ended: asyncio.Future[None]
        self._opened = False
        self._is_disk_due = False
        self._started = False
        self._stopped: asyncio.Event | None = None
        self._timer: NodeTimer

    # -- lifecycle ------------------------------------------------------------------------------------------------

    async def bind(self) -> int:
        """Bind the ports without accepting connections. Raises "port-in-use" or "invalid-configuration"."""
        if self.listener is not None:
            return self.port
        self._loop = asyncio.get_running_loop()
        self._ended = self._loop.create_future()
        self._turn = Turn(self._loop, self._work, self._finish)
        self.client_limit = ClientLimit()
        scratch = Scratch(allocate=uncleared)
        options = self._options
        self.peers = Peers(self, self._turn, scratch, options, self._founding)
        listener = Listener(
            self,
            self.peers,
            self._turn,
            scratch,
            cluster=options.cluster,
            node=options.node,
            software=options.software,
            client_limit=self.client_limit,
        )
        self.peers.tls = listener.tls = self.tls
        listener.lacks_majority = lambda: lacks_majority(self.node)
        listener.ticks = Ticks(self._turn, self._tick_s)
        self.tls.start()
        self.port = await listener.bind(self._host, self._wanted_port)
        self.listener = listener
        await self.kafka.bind(self._kafka_listen, self._turn, scratch, self.client_limit, self.tls, listener.ticks)
        return self.port

    async def start(self, addresses: Mapping[NodeId, tuple[str, int]] | None = None) -> int:
        """Recover from the log, then join the cluster and serve clients. Return the port.

        Raises the errors of ``bind``, ``DiskLog`` and ``Node.recover``, after closing the driver.
        """
        try:
            await self.bind()
            await self._start(addresses)
        except BaseException:
            await self._close()
            raise
        return self.port

    @property
    def running(self) -> bool:
        """Whether the node has recovered from its log, and has neither failed nor closed."""
        return self._started and self.failure is None and self.listener is not None

    async def wait_for_incarnation(self) -> None:
        """Wait until the node has an incarnation, or can only wait for its peers. A timeout is not an error."""
        await self._wait_while(lambda: not self.peers.gate.is_decided, FOUNDING_S)

    async def wait_until_founded(self, timeout_s: float = FOUNDING_S) -> None:
        """In a new cluster, wait until all features are active. That needs a majority; a timeout is not an error."""
        await self._wait_while(lambda: self.node.membership.levels.founding, timeout_s)

    async def _wait_while(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline = self._loop.time() + timeout_s
        while self.running and condition() and self._loop.time() < deadline:  # noqa: ASYNC110 - no event
            await asyncio.sleep(FOUNDING_POLL_S)

    async def wait(self) -> None:
        """Wait until the node stops. If it failed, raise the CorgiError that stopped it."""
        await asyncio.shield(self._ended)
        if self.failure is not None:
            raise self.failure

    async def stop(self, timeout_s: float = STOP_S) -> None:
        """Shut down gracefully: hand over leadership, answer pending requests and close everything.

        This takes little more than ``timeout_s``. A second call during that time closes immediately.
        """
        if self.listener is None:
            return
        is_member = self.peers.gate.found.is_set() and not self.must_rejoin.is_set()  # else it has nothing to hand over
        if self._started and self.failure is None and self._stopped is None and is_member:
            self._stopped = asyncio.Event()
            self.listener.stop_listening()
            self.kafka.stop_listening()
            self._deliver(self.node.stop, timeout_s)
            try:
                await asyncio.wait_for(self._stopped.wait(), timeout_s)
            except TimeoutError:
                logger.warning("the graceful shutdown timed out before all leadership was handed over")
        await self._close()

    def statistics(self) -> DriverStatistics:
        """Return the statistics of a started driver."""
        assert self.listener is not None
        return DriverStatistics(
            turns=self._turn.number,
            lag_s=self._timer.lag_s,
            lag_max_s=self._timer.lag_max_s,
            late_timers=self._timer.late,
            clients=self.listener.statistics(),
            kafka=self.kafka.statistics(),
        )

    def describe_tls(self) -> DescribeTlsReply:
        """Return the TLS state of a started driver."""
        self.tls.refresh()
        node, identity = self._options.node, self.tls.identity
        connections = [*(self.listener.connections if self.listener else ()), *self.kafka.connections()]
        hosts = [one.host for one in connections if one.bytes_received and not (one.secure or one.ending)]
        return DescribeTlsReply(
            node,
            self.tls.options.mode,
            self.peers.names.name_of(node),
            *((identity.expires_at_s, identity.issuer, identity.trusted) if identity else (0, "", ())),
            rejected=self.tls.rejected,
            plaintext_peers=self.peers.plaintext_peers(),
            plaintext_clients=len(hosts),
            plaintext_hosts=tuple(sorted(set(hosts))[:PLAINTEXT_HOSTS_MAX]),
            issuer_ids=identity.issuer_ids if identity else (),
            trusted_ids=identity.trusted_ids if identity else (),
            removed_names=self.peers.names.removed_names(),
        )

    def _publish_failing_providers(self, count: int) -> None:
        self.node.counters["identity_providers_failing"] = count

    def _publish_forecast(self, available_bytes: int, full_in_s: float) -> None:
        self.node.counters["disk_available_bytes"] = available_bytes
        self.node.counters["disk_full_in_s"] = full_in_s

    def _publish_certificate(self) -> None:
        """Copy the certificate's state to the node's counters, from which `corgi status` derives its warnings."""
        if self.tls.identity is not None:
            self.node.counters["tls_expires_at_s"] = self.tls.identity.expires_at_s
            self.node.counters["tls_files_rejected"] = float(bool(self.tls.rejected))

    # -- events ---------------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int) -> None:
        self._deliver(self.node.peer_connected, peer, incarnation, version)

    def peer_lost(self, peer: NodeId) -> None:
        self._deliver(self.node.peer_lost, peer)

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Raises CorgiError for an invalid message, which closes the link."""
        self._report(self.node.peer_message, peer, message, payload)

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> None:
        self._report(self.node.heartbeat, peer, message)

    def client_request(
        self, session: ClientSession, correlation: int, message: WireMessage, payload: memoryview
    ) -> None:
        """Deliver a client request. The node contains a bug in a request, so any that it raises stops it."""
        if self.failure is not None or not self._started:
            return
        self._turn.wake()  # _deliver, inlined because this is the hottest path
        try:
            self.node.client_request(session, correlation, message, payload)
        except InvariantError as error:
            self._fail(error)
        except CorgiError as error:
            session.reply(correlation, ErrorReply(BY_CODE[error.code].number, error.message))
        except Exception as error:  # noqa: BLE001 - see above
            self._fail(fault_of(error))

    def client_closed(self, session: ClientSession) -> None:
        self._deliver(self.node.client_closed, session)

    def client_drained(self, session: ClientSession) -> None:
        self._deliver(self.node.client_drained, session)

    def _log_synced(self, records: Sequence[LogRecord]) -> None:
        try:
            self._report(self.node.log_synced, records)
        except CorgiError as error:
            self._fail(error)

    def _log_written(self, records: Sequence[LogRecord]) -> None:
        self._own(self.node.log_written, records)

    def _group_states(self) -> list[LogRecord]:
        return self.node.group_states()

    def _log_full(self, full: bool) -> None:
        self._own(self.node.log_full, full)

    # -- startup and shutdown -------------------------------------------------------------------------------------

    async def _start(self, addresses: Mapping[NodeId, tuple[str, int]] | None) -> None:
        options = self._advertised(addresses)
        self.disk = DiskLog(
            self._data,
            options.cluster,
            options.node,
            self._loop,
            self._log_synced,
            self._fail,
            self._group_states,
            self._disk_options,
            on_full=self._log_full,
            on_written=self._log_written,
            request_flush=self._flush_disk,
        )
        self._opened = True
        self.snapshots = SnapshotFiles(self._data, self._loop)
        self._spool = SpoolFolder(self._data, self._loop, self._own, headroom=2 * self.disk.segment_bytes)
        self._derived = DerivedFolder(self._data, self._loop, self._own, headroom=2 * self.disk.segment_bytes)
        wal: Wal = NodeWal(self.disk, self._own)
        self.node = self._make_node(
            options, self._clock, self._random, wal, self.peers,
            NodeSnapshots(self.snapshots, self._own), self._objects and self._objects.open,
        )  # fmt: skip
        survive_bugs(self.node.scopes)
        self._timer = NodeTimer(self.node, self._clock, self._timed)
        self.node.recovery.identity.recovered = self._recovered
        self.node.membership.levels.note = self._level_noted
        self.node.membership.levels.acquired = self.peers.gate.acquire
        dialer = self.peers.dialer
        self.node.membership.roster.located = lambda peer, address: dialer.learn_address(peer, "record", address)
        self.node.membership.roster.met = self.peers.add_peer
        self.node.membership.roster.gone = self.peers.forget
        self.peers.knocked = lambda peer, address: self._deliver(self.node.membership.roster.knocked, peer, address)
        self.peers.introduced = lambda hello: self._own(self.node.membership.roster.introduced, hello)
        self.peers.displaced = self._fail
        self.peers.names = NodeNames(options, lambda: self.node.meta.nodes.view)
        self.node.services.node_requests.describe_tls = self.describe_tls
        self.tls.changed = self._publish_certificate
        self._publish_certificate()
        self.client_limit.peers = self.node.detector.peers
        if self._note_founders is not None:
            self.node.membership.roster.note_founders = self._note_founders
        if self._notes is not None:
            self.node.recovery.identity.unsynced_votes.recovered = self._notes.memory_recovered
        self._open_users()
        try:
            await self._recover()
            self.node.start()
        except CorgiError as error:
            self._sync_failed = error.code == "disk-failed"
            raise
        self.node.services.spools.open(self._spool, self._spool.sizes())
        self.node.services.key_indexes.open(self._derived)
        self._derived.starting = False
        self._forecast = DiskForecast(self.disk, self._loop, self._publish_forecast)
        self._started = True
        assert self.listener is not None
        if self._founding is not None:
            self.peers.gate.on_change = self._founding_changed
            self._founding_changed()
        await self.listener.listen()
        await self.kafka.listen(self.node, self._kafka_options)
        self.peers.start(options.addresses if addresses is None else addresses)
        self._turn.wake()
        await self._check_administrator()

    async def _check_administrator(self) -> None:
        """Refuse to lock everybody out. A node that was killed or down may first have to learn of the administrator.

        A node that must rejoin has an empty disk, and gets the directory after it has started over.
        """
        users = self.node.services.users
        await self._wait_while(lambda: users.lacks_administrator and not self.must_rejoin.is_set(), ADMINISTRATOR_S)
        if self.running and not self.must_rejoin.is_set():
            users.check_administrator()

    def _founding_changed(self) -> None:
        """Show the incarnation to clients, and stop a node that was fenced or must start over."""
        assert self._founding is not None
        state = self._founding.state
        found = None if state.incarnation is None else state.incarnation.id
        original = state.incarnation is not None and state.incarnation.is_original
        restored = state.incarnation is not None and bool(state.incarnation.origin)
        self.node.options = replace(
            self.node.options, cluster_incarnation=found, original_history=original, restored=restored
        )
        self.node.counters["awaits_founding"] = float(found is None)
        if self.listener is not None:
            self.listener.incarnation = found
        if state.fenced:
            self._fail(fenced_error(self._data))
        elif self._founding.rejoins is not None:
            self.must_rejoin.set()

    def _open_users(self) -> None:
        users = self.node.services.users
        users.authority.random_bytes = secrets.token_bytes
        users.authority.recovery_digest = self._directory.recovery_digest
        users.authority.configure(self._security)
        if self._security.providers:
            verifier = Verifier(self._security.providers, self._data / PROVIDER_KEYS, self._own)
            verifier.report_failing = self._publish_failing_providers
            users.authority.verify = verifier.verify
            self._close_verifier = verifier.close
        users.copy.restore(self._directory.read())
        users.store = self._directory.store
        assert self.listener is not None
        self.listener.users = users

    async def _recover(self) -> None:
        """Restore the node from its snapshots and its log. Raises CorgiError."""
        first_segment = restore(self.node, self.snapshots)
        since = self._loop.time()
        for record in self.disk.recover(first_segment):
            self.node.recover(record)
            if self._loop.time() - since > RECOVERY_SLICE_S:
                await asyncio.sleep(0)
                since = self._loop.time()
        self.disk.start()

    def _level_noted(self, level: Level, gone: Iterable[NodeId]) -> None:
        """Record a feature level. After a CorgiError, the node keeps its level and tries again."""
        if self._note_level is not None:
            try:
                self._level_writer.call(partial(self._note_level, level, gone))
            except TimeoutError:
                raise CorgiError("timeout", f"the disk of {self._data} does not respond") from None
        self.peers.require(level)

    def _advertised(self, addresses: Mapping[NodeId, tuple[str, int]] | None) -> NodeOptions:
        """Return the options completed with the addresses and the process id, which are known only now."""
        known = {**(addresses or {}), **self._options.addresses}
        if known.get(self._options.node, ("", 0))[1] == 0:
            known[self._options.node] = (self._host, self.port)
        return replace(self._options, addresses=known, process_id=os.getpid())

    def _fail(self, error: CorgiError) -> None:
        """Stop the node after a fatal error. No more events are delivered and nothing more is sent."""
        self._sync_failed |= error.code == "disk-failed"
        if self.failure is not None:
            return
        self.failure = error
        if isinstance(error, InvariantError) and error.__traceback__ is not None:
            log_fatal(error)
        logger.critical("the node has stopped: %s", error)
        if self._started:
            self._timer.cancel()
        if self.listener is not None:
            self.listener.abort()
        self.kafka.abort()
        self.peers.abort()
        if self._stopped is not None:
            self._stopped.set()
        self._loop.call_soon(self._note_failed_sync)  # after the links close: this write may hang
        if not self._ended.done():
            self._ended.set_result(None)

    async def _close(self) -> None:
        listener, self.listener = self.listener, None
        if listener is None:
            return
        try:
            await self._close_all(listener)
        finally:
            if not self._ended.done():
                self._ended.set_result(None)

    async def _close_all(self, listener: Listener) -> None:
        if self._stopped is not None:
            self._stopped.set()
        if self._objects is not None:
            self._objects.close()
        self.tls.stop()
        await asyncio.gather(self.kafka.close(), listener.close())
        await self.peers.close()
        if self._started:
            self._timer.cancel()
            self._forecast.close()
        self._started = False
        if self._close_verifier is not None:
            self._close_verifier()
        if self._opened:
            self.snapshots.close()
            self._spool.close()
            self._derived.close()
            self._level_writer.close()
            await self._directory.close()
            rests = self.disk.failed is None
            await self.disk.close()
            if rests and self.failure is None and self._notes is not None and self.disk.at_rest:
                try:
                    self._notes.stopped()
                except CorgiError as error:  # the next start treats this as a crash
                    logger.warning("cannot record the clean shutdown: %s", error)
            self._note_failed_sync()

    def _note_failed_sync(self) -> None:
        """Record a failed sync: a restarted process may read data that a power loss would still destroy."""
        if not self._sync_failed or self._notes is None:
            return
        self._sync_failed = False
        try:
            self._notes.sync_failed()
        except CorgiError as error:
            what = (
                "cannot record the failed sync; reboot the machine before restarting the node, or votes of "
                "memory groups may be lost: %s"
            )
            logger.critical(what, error)

    # -- the event loop iteration ---------------------------------------------------------------------------------

    def _deliver[**P](self, callback: Callable[P, None], *arguments: P.args, **named: P.kwargs) -> None:
        """Deliver an external event to the node. Raises the CorgiError with which the node rejects it."""
        if self.failure is not None or not self._started:
            return
        self._turn.wake()  # first, so that the flush precedes the callbacks this causes and the log writes once
        self._report(callback, *arguments, **named)

    def _report[**P](self, callback: Callable[P, bool | None], *arguments: P.args, **named: P.kwargs) -> None:
        """Like ``_deliver``, but flush the node only if the callback returns True."""
        if self.failure is not None or not self._started:
            return
        try:
            if callback(*arguments, **named):
                self._turn.wake()
        except InvariantError as error:
            self._fail(error)
        except CorgiError:
            self._turn.wake()
            raise
        except Exception as error:  # noqa: BLE001 - any internal error stops the node
            self._fail(fault_of(error))

    def _own[**P](self, call: Callable[P, None], *arguments: P.args, **named: P.kwargs) -> None:
        """Like ``_deliver``, for an event of local origin: any error stops the node."""
        try:
            self._deliver(call, *arguments, **named)
        except CorgiError as error:
            self._fail(error)

    def _from_thread(self, call: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has been closed
            self._loop.call_soon_threadsafe(self._own, call)

    def _timed(self, call: Callable[..., None], *arguments: object) -> None:
        """Deliver an event of the timer. The log has no timer of its own."""
        self._is_disk_due = True
        self._own(call, *arguments)

    def _flush_disk(self) -> None:
        self._is_disk_due = True
        self._turn.will_finish()

    def _work(self) -> None:
        """Flush the node, after the iteration's events and before the sockets are written."""
        if not self._started or self.failure is not None:
            return
        try:
            self.node.flush()
        except CorgiError as error:
            self._fail(error)
        except Exception as error:  # noqa: BLE001 - as in _deliver
            self._fail(fault_of(error))
        else:
            if self.node.unflushed:
                self._turn.wake()
            if self.node.stopped and self._stopped is not None:
                self._stopped.set()

    def _finish(self, flushed: bool) -> None:
        """End the iteration: write the appended records, and set the timer if the node was flushed."""
        if self._started and self.failure is None:
            if self._is_disk_due:
                self._is_disk_due = False
                self.disk.flush()
            if flushed:
                self._timer.arm()
