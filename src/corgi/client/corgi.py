"""``corgi.connect()`` and the client that it returns."""

import sys
from collections.abc import AsyncIterator, Callable, Collection, Generator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from os import PathLike
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, overload

from corgi.base.cluster.incarnation import same_history
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.client.admin.groups import GroupDescription, Groups
from corgi.client.admin.health import LINKS_S, check_health
from corgi.client.admin.jobs import Jobs
from corgi.client.admin.nodes import Nodes
from corgi.client.admin.queues import Queues
from corgi.client.admin.schedules import Schedules
from corgi.client.admin.users import Identity, Tokens, Users, whoami
from corgi.client.arguments import Compression, Duration, seconds
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.timed import Leases
from corgi.client.core.options import BATCH_BYTES, BUFFER_BYTES, PREFETCH_BYTES, ClientOptions
from corgi.client.messages import Message
from corgi.client.publish.dropped_receipts import current_owner
from corgi.client.publish.transaction_api import TransactionApi
from corgi.client.transport.addresses import DEFAULT_SERVERS as DEFAULT_SERVERS  # noqa: PLC0414 - re-exported
from corgi.client.transport.addresses import SERVERS_NOT_GIVEN
from corgi.client.transport.endpoint import TLS, Endpoint, resolve
from corgi.client.transport.requests import ask_each_node, ask_for
from corgi.client.transport.saved_login import SavedLogin
from corgi.client.transport.shell import Shell
from corgi.client.transport.token_sources import TokenSource
from corgi.client.transport.write_calls import write_call
from corgi.wire.messages import RaiseLevel, RaiseLevelReply, Status, StatusReply
lazy from corgi.client.admin.dead_letters import DeadLetters
lazy from corgi.client.admin.lateness import Lateness, lateness
lazy from corgi.client.admin.mirrors import MirroredTopic, mirrored_topics
lazy from corgi.client.codecs import Codec, Format, codec_for
lazy from corgi.client.pages import Page
lazy from corgi.client.trace.events import EventKind, events
lazy from corgi.client.trace.model import MessageTrace, TraceEvent, TracePlace
lazy from corgi.client.trace.records import EventStart
lazy from corgi.client.trace.search import search
lazy from corgi.client.trace.traces import Traces
lazy from corgi.client.transport import known_nodes
lazy from corgi.client.transport.encryption import Encryption
lazy from corgi.client.transport.known_nodes import KnownNodes
lazy from corgi.client.transport.token_cache import TokenCache
lazy from corgi.client.typed import Topic

# The attributes that only a connected client has.
VIEWS = ("topics", "groups", "queues", "jobs", "leases", "timers", "schedules", "users", "tokens", "nodes")


class Corgi(ConsumerApi, TransactionApi):
    """A connected client. It belongs to one event loop, serves any number of topics, and reconnects automatically.

    Methods raise `CorgiError`, which has a stable `code`, a `retryable` flag and a `hint`. The client has already
    retried transient errors within its timeouts when it raises one.

    Attributes:
        topics: Topic administration.
        groups: Consumer group administration.
        queues: Inspection and purging of queues.
        jobs: Listing, cancelling and expediting single jobs.
        timers: Listing and cancelling of delayed messages.
        leases: Timed leases, and settlement by receipt.
        schedules: Recurring messages.
        nodes: Cluster membership.
        users: Users and their permissions.
        tokens: Login tokens.
    """

    def __init__(self, shell: Shell, endpoint: Endpoint) -> None:
        super().__init__(shell)
        self._endpoint = endpoint
        self.groups = Groups(shell, self.topics)
        self.leases = Leases(shell)
        self.schedules = Schedules(shell)
        self.queues = Queues(shell)
        self.jobs = Jobs(shell)
        self.nodes = Nodes(shell)
        self.users = Users(shell)
        self.tokens = Tokens(shell)

    async def whoami(self) -> Identity:
        """Return this client's user, how it has logged in, and its permissions."""
        return await whoami(self._shell)

    async def mirrors(self) -> list[MirroredTopic]:
        """Return the topics that `corgi mirror` has selected for this cluster, with their state and lag, by name."""
        return await mirrored_topics(self._shell)

    async def trace(
        self,
        topic: str,
        *,
        at: tuple[int, int] | None = None,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        timer: str | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        limit: int = 20,
        include_deleted: bool = False,
        include_timers: bool = False,
    ) -> list[MessageTrace]:
        """Return the traces of messages: their producer, and their outcome in each consumer group.

        A trace contains only recorded events. If older history was deleted, it has an `unknown` event.

        Args:
            topic: The topic of the messages, or the ID of a submitted job, whose message may have been deleted.
            at: The partition and offset of one message. The search arguments are ignored.
            key: Only messages with this key.
            header: A header name, and text that its value must contain.
            timer: The ID of one delayed message. The search arguments are ignored.
            since: The start of the search, as a time or as a duration before now.
            until: The end of the search (exclusive), in the same form.
            limit: How many of the newest matches to return, at most 1,000.
            include_deleted: With `at`, return the trace even if the message is no longer stored.
            include_timers: Also return up to `limit` pending and cancelled delayed messages that match and were
                scheduled in the time range. They come last, and have the offset -1.

        Returns:
            The traces, oldest message first. The list is empty if nothing matches.

        Raises:
            CorgiError: `unknown-topic`; `offset-out-of-range` if there is no message at `at`; `unknown-job`.
        """
        return await Traces(self._shell).find(
            topic, at=at, key=key, header=header, timer=timer, since=since, until=until,
            limit=limit, include_deleted=include_deleted, include_timers=include_timers,
        )  # fmt: skip

    async def trace_page(
        self,
        topic: str,
        *,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        after: str | None = None,
        limit: int = 20,
    ) -> Page[MessageTrace]:
        """Return a page of the traces that `trace` finds with the same arguments, newest message first.

        Pass the page's `next` as `after` for older ones.
        """
        return await Traces(self._shell).page(
            topic, key=key, header=header, since=since, until=until, after=after, limit=limit
        )

    async def search(
        self,
        topic: str,
        *,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        text: str | bytes = "",
        since: Duration | datetime | None = None,
        until: Duration | datetime | None = None,
        partition: int | None = None,
        after: str | None = None,
        limit: int = 25,
    ) -> Page[Message[bytes]]:
        """Search a topic's committed messages, newest first. It affects no consumer.

        A call works for a limited time, so a page can be short or empty although its `next` leads to more. The
        partitions are merged by timestamp, 32 at a time.

        Args:
            topic: The topic.
            key: Only messages with this key.
            header: A header name, and text that its value must contain.
            text: Text that the value must contain, ignoring ASCII case. Only this filter runs in the client.
            since: The start of the search, as a time or as a duration before now.
            until: The end of the search (exclusive), in the same form.
            partition: Only this partition.
            after: The `next` of the previous page of the same search.
            limit: The maximum number of messages, up to 1,000.

        Raises:
            CorgiError: `unknown-topic` or `unknown-partition`.
        """
        return await search(
            self._shell, self.topics, topic, key=key, header=header, text=text, since=since, until=until,
            partition=partition, after=after, limit=limit,
        )  # fmt: skip

    def dead_letters(self, topic: str, *, group: str) -> DeadLetters:
        """Return the dead letters of a consumer group, to list, retry, replay or drop them.

        Args:
            topic: The topic that was consumed, not its dead-letter topic.
            group: The consumer group that failed to handle the messages.
        """
        return DeadLetters(self._shell, self, topic, group)

    def events(
        self,
        topic: str | None = None,
        *,
        kinds: Collection[EventKind] = ("failed", "dead"),
        start: EventStart = "latest",
        follow: bool = True,
    ) -> AsyncIterator[tuple[TracePlace, TraceEvent]]:
        """Iterate over the events of individual messages in consumer groups, as they happen.

        Args:
            topic: Only events of this topic. By default, events of all topics.
            kinds: Any of "given", "failed", "done", "dead", "reopened", "purged", "cancelled", "postponed" and
                "expedited". Topics without queues
                have only "failed" and "dead", except in share groups.
            start: "latest", "earliest" or a time.
            follow: If False, stop at the last event that existed at the start.

        Returns:
            An iterator over the location of each message and its event.

        Raises:
            CorgiError: `unknown-topic` or `invalid-argument`, while iterating.
        """
        return events(self._shell, self.topics, topic, kinds, start, follow=follow)

    async def lateness(self, group: str | GroupDescription) -> Lateness:
        """Estimate a consumer group's lag in time, and when it will have caught up.

        Args:
            group: The group's name, or its description from `groups.describe`.

        Raises:
            CorgiError: `unknown-group`.
        """
        described = await self.groups.describe(group) if isinstance(group, str) else group
        return await lateness(self._shell, self.topics, self.groups, described)

    @overload
    def topic(self, name: str) -> Topic[bytes]: ...
    @overload
    def topic[V](self, name: str, type_: type[V], *, format: Format = "json") -> Topic[V]: ...
    @overload
    def topic[V](self, name: str, *, codec: Codec[V]) -> Topic[V]: ...
    def topic[V](
        self,
        name: str,
        type_: type[V] | None = None,
        *,
        format: Format = "json",
        codec: Codec[V] | None = None,
    ) -> Topic[V] | Topic[bytes]:
        """Return a view of a topic that encodes and decodes its values.

        Args:
            name: The topic.
            type_: `bytes` (the default), `str`, or any type that msgspec or pydantic supports.
            format: `"json"` or `"msgpack"`.
            codec: A custom codec, in place of `type_` and `format`.

        Raises:
            CorgiError: `invalid-argument` or `invalid-topic-name`.
        """
        if codec is not None:
            if type(codec) is not Codec and not isinstance(codec, Codec):
                raise CorgiError("invalid-argument", f"codec must be a corgi.Codec, not {type(codec).__name__}")
            return Topic(self, name, codec)
        if type_ is None:
            return Topic(self, name, codec_for(bytes, format))
        return Topic(self, name, codec_for(type_, format))

    # The cluster

    @property
    def cluster(self) -> str:
        """The cluster's id, as 32 hexadecimal digits."""
        return self._shell.core.routing.cluster

    @property
    def incarnation(self) -> str:
        """The id of the cluster's history. It changes when the cluster is founded again, restored or recovered.

        It is empty for a history that began before release 0.4.0.
        """
        known = self._shell.core.routing.incarnation or ""
        return "" if same_history(known, "") else known

    @property
    def servers(self) -> str:
        """The addresses that this client was given, in the form that `connect` accepts."""
        return self._endpoint.servers

    @property
    def endpoint(self) -> Endpoint:
        """The addresses, TLS settings and credentials of this client. Its `url()` opens an equivalent connection."""
        return self._endpoint

    @property
    def closed(self) -> bool:
        """Whether the client was closed, or has given up, as after a refused login. Every call then fails."""
        return self._shell.core.closed

    @property
    def connection_error(self) -> CorgiError | None:
        """Why no node is connected, or None if one is. It is `wrong-cluster` if another cluster has the addresses."""
        core = self._shell.core
        if core.refusal is not None:
            return core.refusal.copy()
        return None if core.routing.links else core.unreachable().copy()

    async def status(self) -> list[StatusReply]:
        """Return the status of each connected node, ordered by node id. Nodes that time out are omitted."""
        replies = await ask_each_node(self._shell, Status(), StatusReply)
        return sorted(replies, key=lambda reply: reply.node)

    async def health(self, *, connect_wait: Duration = LINKS_S) -> dict[str, Any]:
        """Return the cluster's health report. It needs no majority.

        Args:
            connect_wait: How long to wait for connections to all nodes. Any other node is reported as unreachable.

        Returns:
            The document of `corgi status --output json`. `healthy` is whether there are no problems, and `findings`
            lists the problems and warnings, each with a stable `code`, a `severity` and a `text`.
        """
        return await check_health(self, links_s=0.0 if connect_wait == 0 else seconds(connect_wait, "connect_wait"))

    @write_call
    async def raise_level(self, gone: Sequence[int] = ()) -> int:
        """Raise the cluster to the newest feature level that all its nodes support.

        Args:
            gone: Ids of nodes that will never return, and so need not support it.

        Returns:
            The feature level.

        Raises:
            CorgiError: `unsupported-version` if another node runs an older release or is unreachable.
        """
        reply = await ask_for(self._shell, RaiseLevel(tuple(map(NodeId, gone))), RaiseLevelReply)
        return reply.level

    async def close(self) -> None:
        """Close the client gracefully.

        This waits for the outcome of each published message, up to its timeout. Members of consumer groups commit
        their offsets and leave. Every later call raises `closed`.

        Raises:
            CorgiError: As `flush` does, once the client is closed. While another exception is being handled, as in
                a `finally` block, that exception gets a note instead.
        """
        await self._close(sys.exception())

    async def _close(self, handled: BaseException | None) -> None:
        try:
            await self._shell.finish()
        finally:
            await self._shell.close()
        if handled is not None:
            await self._note_failures(handled)
        elif error := await self._ledger.of(current_owner()).take_error() or await self._ledger.take_error():
            raise error

    async def _note_failures(self, handled: BaseException) -> None:
        if error := await self._ledger.take_error():
            handled.add_note(str(error))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the client. If the block raised, wait at most 2 s for published messages, and report the rest."""
        if error is None:
            await self._close(None)
            return
        try:
            await self._shell.flush_after(error)
        finally:
            await self._shell.close()
        await self._note_failures(error)


CLIENT_NAME_MAX = 100


class Connecting:
    """The result of `connect`. Use it as `async with ... as mq` or `mq = await ...`."""

    def __init__(
        self, options: ClientOptions, endpoint: Endpoint, name: str = "", known: KnownNodes | None = None
    ) -> None:
        options = options if known is None else replace(options, cluster=known.cluster)
        self._options = replace(options, user=endpoint.user, password=endpoint.password, token=endpoint.token)
        self._known = known
        self._endpoint = endpoint
        self._name = name
        self._mq: Corgi | None = None

    if not TYPE_CHECKING:  # a type checker reports the mistake itself

        def __getattr__(self, name):
            """Explain the mistake of using this object as if it were connected."""
            if name.startswith("_") or not (hasattr(Corgi, name) or name in VIEWS):
                raise AttributeError(f"'Connecting' object has no attribute {name!r}")
            raise CorgiError(
                "invalid-argument",
                f"{name!r} is not available before the client is connected",
                hint="async with corgi.connect(...) as mq: ..., or mq = await corgi.connect(...)",
            )

    async def _connect(self) -> Corgi:
        source = self._endpoint.token_source
        if not isinstance(source, SavedLogin):
            return await self._start()
        login = source.pinned()
        if self._options.cluster not in ("", login.cluster):
            raise login.explained(CorgiError("wrong-cluster", f"the cluster {self._options.cluster!r} was expected"))
        options = replace(self._options, cluster=login.cluster)
        try:
            endpoint = replace(self._endpoint, token_source=login)
            return await Connecting(options, endpoint, self._name, self._known)._start()
        except CorgiError as error:
            raise login.explained(error) from None

    async def _start(self) -> Corgi:
        shell = self._make_shell()
        shell.sibling = self._make_shell
        if self._known is not None:
            shell.core.routing.addresses = self._known.addresses
        try:
            await shell.start()
            await shell.close_with_loop()
        except BaseException as error:
            refusal = None if self._known is None else shell.core.other_cluster()
            await shell.close()
            if refusal is not None and isinstance(error, CorgiError) and error.code == "unreachable":
                raise refusal from None  # the known nodes are silent, and another cluster is not
            raise
        return Corgi(shell, self._endpoint)

    def _make_shell(self) -> Shell:
        endpoint, file = self._endpoint, self._endpoint.password_file
        options = self._options if file is None else replace(self._options, password=file.password)
        if endpoint.tls is None:
            shell = Shell(options, endpoint.addresses, process_name=self._name)
        else:
            encrypt = Encryption(endpoint.tls).wrap
            shell = Shell(options, endpoint.addresses, process_name=self._name, encrypt=encrypt)
            shell.core.credentials.certificate = bool(endpoint.tls.cert)
        shell.wall = Shell.test_clocks.get(tuple(endpoint.addresses), shell.wall)
        if file is not None:
            shell.core.credentials.reload_password = file.reload
        if endpoint.token_source is not None:
            shell.tokens = TokenCache(endpoint.token_source)
        return shell

    def __await__(self) -> Generator[Any, None, Corgi]:
        return self._connect().__await__()

    async def __aenter__(self) -> Corgi:
        self._mq = await self._connect()
        return self._mq

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._mq is not None:
            await self._mq.__aexit__(kind, error, trace)


def options_of(client: Corgi | Connecting) -> ClientOptions:
    return client._shell.options if isinstance(client, Corgi) else client._options


def has_password_file(connecting: Connecting) -> bool:
    return connecting._endpoint.password_file is not None


def outlast_refused_password(mq: Corgi, when: Callable[[], bool]) -> None:
    """Make a client treat a refusal of the password in its file as an outage, while ``when`` returns True."""
    mq._shell.core.credentials.awaits_password = when


async def connect_with_memory(connecting: Connecting) -> Corgi:
    """Connect, with a fallback to the nodes that this process has last seen behind the same addresses."""
    options, endpoint = connecting._options, connecting._endpoint

    async def attempt(known: KnownNodes | None) -> Corgi:
        if known is None or options.cluster not in ("", known.cluster):
            return await connecting
        patient = options.patient and known.has_moved  # otherwise the first attempt has had the whole timeout
        return await Connecting(replace(options, patient=patient), endpoint, connecting._name, known)

    mq = await known_nodes.follow(endpoint.addresses, attempt)
    remember_nodes(mq)
    return mq


def remember_nodes(mq: Corgi) -> None:
    """Record a client's nodes for ``connect_with_memory``, now and whenever they change."""
    core = mq._shell.core
    core.on_nodes_changed = partial(known_nodes.record, mq.endpoint.addresses, core.routing)
    core.on_nodes_changed()


def connect(
    servers: str | Sequence[str] | None = SERVERS_NOT_GIVEN,
    *,
    profile: str | PathLike[str] | None = None,
    tls: bool | TLS | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | TokenSource | None = None,
    compression: Compression = "none",
    publish_timeout: Duration = "30s",
    request_timeout: Duration = "10s",
    connect_timeout: Duration = "10s",
    batch_bytes: int = BATCH_BYTES,
    buffer_bytes: int = BUFFER_BYTES,
    prefetch_bytes: int = PREFETCH_BYTES,
    cluster: str = "",
    name: str = "",
) -> Connecting:
    """Connect to a cluster: `async with corgi.connect() as mq`, or `mq = await corgi.connect()`.

    Args:
        servers: Some of the cluster's nodes, as `"host:port,host:port"` or a list, or as a URL:
            `"corgi://user:password@host:port,host:port"`, or `"corgis://host:port?ca=FILE"` for TLS. Without
            `servers` and `profile`, the settings come from the environment (`CORGI_PROFILE`, `CORGI_CLUSTER` and
            others), and the default is the cluster of `corgi dev`. A cluster that a profile or the environment selects
            gets the login of `corgi login`, unless there are other credentials.
        profile: The name of a profile in `clusters.toml`, or the path of a profile file. The other arguments
            override its settings.
        tls: `True` to use TLS with the operating system's CAs, or a `corgi.TLS` with certificate files.
        user: The user to log in as, with `password`.
        password: The user's password.
        token: An access token, in place of `user` and `password`. With a `corgi.TokenFile`, a
            `corgi.ClientCredentials` or a function that returns a token, the client renews it before it expires.
        compression: The codec for published batches: `"none"`, `"lz4"`, `"zstd"`, `"gzip"` or `"snappy"`.
        publish_timeout: The time limit of a publish, including retries.
        request_timeout: The time limit of every other request.
        connect_timeout: How long to wait for the first node.
        batch_bytes: The maximum size of a published batch.
        buffer_bytes: The maximum size of all published messages that are not yet acknowledged.
        prefetch_bytes: How much each subscription receives ahead of the application.
        cluster: The expected cluster id. Any other cluster is refused.
        name: The client's name in consumer groups and traces. By default, the host name and process id.

    Returns:
        An awaitable and asynchronous context manager that yields the `Corgi` client.

    Raises:
        CorgiError: `invalid-argument`. When awaited or entered, `unreachable`, `wrong-cluster`, `tls-failed`,
            `tls-required` or `authentication-failed`. An unusable profile or certificate is `invalid-configuration`.
    """
    options = ClientOptions(
        compression=compression,
        publish_timeout_s=seconds(publish_timeout, "publish_timeout"),
        request_timeout_s=seconds(request_timeout, "request_timeout"),
        connect_timeout_s=seconds(connect_timeout, "connect_timeout"),
        batch_bytes=batch_bytes,
        buffer_bytes=buffer_bytes,
        prefetch_bytes=prefetch_bytes,
        cluster=cluster,
    )
    check_client_name(name)
    endpoint = resolve(servers, profile=profile, tls=tls, user=user, password=password, token=token)
    return Connecting(options, endpoint, name)


def check_client_name(name: object) -> None:
    """Raise "invalid-argument" unless ``name`` is a valid client name."""
    if not isinstance(name, str) or len(name) > CLIENT_NAME_MAX:
        raise CorgiError(
            "invalid-argument", f"the client's name must be at most {CLIENT_NAME_MAX} characters, not {name!r}"
        )
