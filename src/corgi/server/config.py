"""Node configuration, from a TOML file, the environment and flags, in increasing order of precedence.

Validation is strict: unknown keys are refused with a suggestion, every value has a range, and an unauthenticated
listener on a reachable address must be allowed explicitly.
"""

import difflib
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from corgi.base.auth.node_names import NAME_MAX
from corgi.base.auth.providers import PROVIDERS_MAX, Provider
from corgi.base.auth.security import Mode as Enforcement
from corgi.base.auth.security import Security
from corgi.base.batches.objects import LOCATION_PATTERN
from corgi.base.cluster.address import LOOPBACK, NATIVE_PORT, Address, is_loopback, is_wildcard, parse_address
from corgi.base.errors import CorgiError
from corgi.base.limits import (
    GROUPS_MAX,
    KEYS_BYTES_MAX,
    KIB,
    MEMORY_GROUPS_MAX,
    MIB,
    NODES_MAX,
    PARTITIONS_MAX,
    PUBLISH_TICK_MS,
    SCRUB_BYTES_S,
    SPOOL_BYTES,
    SUSPICION_S,
    TAIL_BYTES_MAX,
)
from corgi.base.support.text import text_of
from corgi.client.decoding import DECODER_LOCK
from corgi.server.config_keys import CLUSTER_ID_PATTERN, describe_keys
from corgi.server.config_sources import SECRET_KEYS, from_environment, from_flags, refuse_if_empty
from corgi.server.kafka_listeners import advertised, parse_listeners
from corgi.server.providers import FILE_KEYS
from corgi.server.users import (
    RULES_MAX,
    SASL_PLAINTEXT,
    USERS_MAX,
    AccessEntry,
    UserEntry,
    first_admin_of,
    parse_mechanisms,
    parse_security,
    security_of,
    sends_passwords,
)
from corgi.wire.tls.options import Mode, TlsOptions

NODE_ID_MAX = 65_535
UNSAFE_PHRASE = "allow anyone to read and write"

NodeNumber = Annotated[int, Meta(ge=1, le=NODE_ID_MAX)]
HostLabel = Annotated[str, Meta(max_length=100)]


class Member(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One entry of ``members``.

    Attributes:
        node: The node's id.
        address: The host:port at which other nodes reach it.
        advertised: The host:port given to clients, if it differs from address.
        label: Its failure domain, such as a host or rack. Replicas are spread over different labels.
        kafka: The host:port given to Kafka clients, or name=host:port,… per listener. Required for every member if
            kafka_listen is set; "none" for a node that serves no Kafka clients.
        name: The common name in its TLS certificate. The default is node-ID.CLUSTER_ID, as corgi cluster init issues.
    """

    node: NodeNumber
    address: str
    advertised: str = ""
    label: HostLabel = ""
    kafka: str = ""
    name: Annotated[str, Meta(max_length=NAME_MAX)] = ""

    @property
    def peer_address(self) -> Address:
        return parse_address(self.address, what=f"address of member {self.node}")

    @property
    def client_address(self) -> Address:
        return parse_address(self.advertised or self.address, what=f"advertised address of member {self.node}")


class ServerConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The validated configuration of a node. The example file and the manual are generated from this text.

    Attributes:
        node: This node's id.
        data: The data folder, which holds the node's identity and log. Each node needs its own.
        listen: The host:port for clients and other nodes.
        members: The nodes that the cluster is bootstrapped with, including this one; at most 9 at bootstrap. Empty
            means a single-node cluster. Nodes join and leave later without a change to this list.
        cluster_id: The same on all nodes. Required with --bootstrap and --rejoin; afterwards, if set, it must match
            the data folder.
        cluster_name: A display name for the log.
        groups: The number of Paxos groups at bootstrap, 8 if unset. It must be the same on all nodes and cannot be
            changed; corgi cluster groups adds more.
        memory_groups: Additional Paxos groups for topics with durability memory, 2 if unset; 0 disables such topics.
            Fixed like groups. A cluster created without them has 0; set that when one of its nodes rejoins.
        suspicion_ms: How long another node may be silent before it is suspected to have failed. A killed process is
            detected immediately. Idle nodes wait up to 150 ms longer.
        warm_up_ms: For this long after its start, a node does not get its leadership back, and is not ready unless it
            leads. If a restart can change its IP address, set this higher than the time for which DNS is cached.
        stop_timeout_ms: How long a stopping node waits to hand over leadership and finish pending writes.
        exit_when_stuck: Whether the node exits with an error, so that its supervisor restarts it, once its event loop
            has used 30 s of CPU time in one iteration. Otherwise it only logs the stack.
        memory_limit_bytes: The memory that this node's process may use. Near it, new data is refused. With 0, the
            limit is that of the container, or else the machine's memory.
        object_store: Where topics with a local retention keep their old messages: a folder that all nodes share, or
            a URL such as s3://BUCKET/PREFIX. Credentials come from the environment. A node without it uses the
            cluster's location, and so does every node after `corgi store move`.
        object_hold_ms: For this long after its start, a node deletes only the objects that it has uploaded itself,
            in case it runs on a copy of another cluster's disk. Orphaned objects are kept twelve times as long.
        tail_bytes: The size of the cache of recent messages, which serves consumers that keep up.
        publish_tick_ms: While several producers send small requests without waiting for each answer, the node starts
            their requests together, at most this long after their arrival. That saves CPU time; 0 disables it.
        scrub_bytes_per_s: The read rate of the scrubber, which checks the log for corruption; 0 disables it. It
            pauses for ten minutes between passes.
        snapshot_segments: Log segments of 64 MiB between two snapshots of a Paxos group. A restart reads at least
            this much. Snapshots are taken sooner if a restart would have to apply over 200,000 commands.
        rewrite_bytes_per_s: The rate at which live data is copied out of sparse log segments to free disk space.
        trace_bytes: The history of committed offsets that each Paxos group keeps for traces.
        move_bytes_per_s: The rate limit for replicas that move to this node. Each write counts 8 KiB extra.
        replace_after_ms: How long a node may be unreachable before its replicas are rebuilt on other nodes. Use the
            same value on all nodes.
        clock_hold_ms: How long a forward step of the cluster's date must last before timers and retention follow it.
            Use the same value on all nodes.
        spool_bytes: The disk space for messages accepted without a majority. A Paxos group with an empty spool may
            exceed it by one request.
        compaction_bytes_per_s: The read rate of compaction by key.
        compaction_min_bytes: The minimum of new data in a partition before it is compacted. The topic's
            min_cleanable_dirty_ratio must also be reached.
        compaction_keys_bytes: Memory for the keys of one compaction pass. A pass ends when it is full.
        log_level: The lowest level that is logged.
        log_format: The format of the log on stderr; json writes one object per line.
        metrics_listen: The host:port for Prometheus (GET /metrics). Empty disables it.
        kafka_listen: The host:port for Kafka clients, or name=host:port,… for several listeners. Empty disables it.
        kafka_create_topics: Whether to create a missing topic when a Kafka client requests and allows that.
        kafka_partitions: The partition count of a topic that a Kafka client creates without giving one.
        kafka_security: plaintext or sasl_plaintext, or name=value,… per listener. Empty means sasl_plaintext if users
            are configured or authentication is required.
        kafka_mechanisms: The SASL mechanisms to offer: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN. Without TLS, PLAIN
            sends passwords unencrypted.
        authentication: off allows everything; audit does too, and records what would be denied; required enforces
            logins and permissions. It applies to the native port, and by default to the Kafka and metrics ports. It
            must be set if there are users.
        kafka_authentication: The same for the Kafka listeners. If unset, it is required for a listener with SASL
            or if there are acls, and otherwise follows authentication.
        metrics_authentication: The same for GET /metrics. The health probes never need a login.
        first_admin: The name of a new cluster's administrator. It is copied into the cluster's user directory once,
            and ignored afterwards. Without a password, it logs in by certificate.
        first_admin_credentials: Its hashed password, as printed by corgi user entry NAME.
        first_admin_password_file: A file that holds its password.
        users: Users in addition to those of corgi user add, for all ports and the same on all nodes. Create entries
            with corgi user entry NAME. Ignored after corgi user import.
        acls: Access rules for those users, the same on all nodes. Without rules, each needs superuser = true, unless
            authentication is off.
        identity_providers: The providers whose access tokens log clients in, the same on all nodes. Kafka listeners
            with SASL then also offer OAUTHBEARER.
        tls_cert: The PEM file with this node's certificate and any intermediate CAs. The three tls files are reloaded
            when they change. In a configuration file, their paths are relative to that file. {node} in a path
            stands for the node's id.
        tls_key: The PEM file with the certificate's private key.
        tls_ca: The PEM file with the CAs that sign the certificates of nodes and clients.
        tls_mode: Applies to all ports. allow accepts TLS and plaintext; prefer also connects to other nodes with TLS;
            require also refuses plaintext. If unset, it is require with tls_cert, and off without.
        listen_without_authentication: Set to "allow anyone to read and write" to permit listeners without
            TLS or authentication on addresses other than the loopback.
    """

    node: NodeNumber
    data: Annotated[str, Meta(min_length=1, max_length=4096)]
    listen: str = f"{LOOPBACK}:{NATIVE_PORT}"
    members: Annotated[tuple[Member, ...], Meta(max_length=NODES_MAX)] = ()
    cluster_id: Annotated[str, Meta(pattern=CLUSTER_ID_PATTERN)] = ""
    cluster_name: Annotated[str, Meta(max_length=100)] = ""
    groups: Annotated[int, Meta(ge=1, le=GROUPS_MAX)] | None = None
    memory_groups: Annotated[int, Meta(ge=0, le=MEMORY_GROUPS_MAX)] | None = None
    suspicion_ms: Annotated[int, Meta(ge=20, le=600_000)] = round(SUSPICION_S * 1000)
    warm_up_ms: Annotated[int, Meta(ge=0, le=3_600_000)] = 0
    stop_timeout_ms: Annotated[int, Meta(ge=0, le=600_000)] = 5_000
    exit_when_stuck: bool = True
    memory_limit_bytes: Annotated[int, Meta(ge=0, le=2**50)] = 0
    object_store: Annotated[str, Meta(pattern=LOCATION_PATTERN)] = ""
    object_hold_ms: Annotated[int, Meta(ge=0, le=30 * 86_400_000)] = 6 * 3_600_000
    tail_bytes: Annotated[int, Meta(ge=MIB, le=1024 * MIB)] = TAIL_BYTES_MAX
    publish_tick_ms: Annotated[int, Meta(ge=0, le=100)] = PUBLISH_TICK_MS
    scrub_bytes_per_s: Annotated[int, Meta(ge=0, le=1024 * MIB)] = SCRUB_BYTES_S
    snapshot_segments: Annotated[int, Meta(ge=1, le=1024)] = 2
    rewrite_bytes_per_s: Annotated[int, Meta(ge=64 * KIB, le=1024 * MIB)] = 8 * MIB
    trace_bytes: Annotated[int, Meta(ge=MIB, le=1024 * MIB)] = 16 * MIB
    move_bytes_per_s: Annotated[int, Meta(ge=64 * KIB, le=16384 * MIB)] = 32 * MIB
    replace_after_ms: Annotated[int, Meta(ge=1000, le=30 * 86_400_000)] = 600_000
    clock_hold_ms: Annotated[int, Meta(ge=0, le=86_400_000)] = 600_000
    spool_bytes: Annotated[int, Meta(ge=MIB, le=64 * 1024 * MIB)] = SPOOL_BYTES
    compaction_bytes_per_s: Annotated[int, Meta(ge=64 * KIB, le=1024 * MIB)] = 8 * MIB
    compaction_min_bytes: Annotated[int, Meta(ge=1, le=1024 * MIB)] = MIB
    compaction_keys_bytes: Annotated[int, Meta(ge=64 * KIB, le=4096 * MIB)] = KEYS_BYTES_MAX
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["text", "json"] = "text"
    metrics_listen: str = ""
    kafka_listen: str = ""
    kafka_create_topics: bool = True
    kafka_partitions: Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)] = 3
    kafka_security: str = ""
    kafka_mechanisms: str = "SCRAM-SHA-256,SCRAM-SHA-512"
    authentication: Enforcement = "off"
    kafka_authentication: Enforcement | None = None
    metrics_authentication: Enforcement | None = None
    first_admin: str = ""
    first_admin_credentials: Annotated[tuple[str, ...], Meta(max_length=2)] = ()
    first_admin_password_file: str = ""
    users: Annotated[tuple[UserEntry, ...], Meta(max_length=USERS_MAX)] = ()
    acls: Annotated[tuple[AccessEntry, ...], Meta(max_length=RULES_MAX)] = ()
    identity_providers: Annotated[tuple[Provider, ...], Meta(max_length=PROVIDERS_MAX)] = ()
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    tls_mode: Mode | None = None
    listen_without_authentication: str = ""

    @property
    def listen_address(self) -> Address:
        return parse_address(self.listen, what="listen")

    @property
    def tls(self) -> TlsOptions:
        """The TLS mode and files of all ports."""
        mode = self.tls_mode or ("require" if self.tls_cert else "off")
        paths = (self.tls_ca, self.tls_cert, self.tls_key)
        return TlsOptions(mode, *(path.replace("{node}", str(self.node)) for path in paths))

    @property
    def tls_required(self) -> bool:
        """Whether all ports refuse plaintext."""
        return self.tls.mode == "require"

    @property
    def everyone(self) -> tuple[Member, ...]:
        """The members sorted by id. A node that lists none forms a single-node cluster."""
        alone = (Member(node=self.node, address=self.listen),)
        return tuple(sorted(self.members or alone, key=lambda member: member.node))

    @property
    def kafka_listeners(self) -> dict[str, Address]:
        """The address of each Kafka listener, by name."""
        return parse_listeners(self.kafka_listen, what="kafka_listen")

    @property
    def kafka_protocols(self) -> dict[str, str]:
        """The security protocol of each Kafka listener: plaintext or sasl_plaintext."""
        logins = bool(self.users) or (self.kafka_authentication or self.authentication) == "required"
        return parse_security(self.kafka_security, tuple(self.kafka_listeners), users=logins)

    @property
    def security(self) -> Security:
        """The configured users and ACLs, and how each listener enforces them."""
        return security_of(
            self.users,
            self.acls,
            self.kafka_protocols,
            parse_mechanisms(self.kafka_mechanisms),
            native=self.authentication,
            kafka=self.kafka_authentication,
            metrics=self.metrics_authentication,
            first_admin=first_admin_of(self.first_admin, self.first_admin_credentials, self.first_admin_password_file),
            providers=self.identity_providers,
        )

    @property
    def kafka_advertised(self) -> dict[str, dict[int, Address]]:
        """The addresses advertised to Kafka clients, by listener and node."""
        members = {member.node: member.kafka for member in self.everyone}
        return advertised(self.kafka_listeners, self.node, members)


TLS_FILES = ("tls_cert", "tls_key", "tls_ca")
NESTED: dict[str, type[msgspec.Struct]] = {
    "members": Member,
    "users": UserEntry,
    "acls": AccessEntry,
    "identity_providers": Provider,
}
KEYS = tuple(field.name for field in msgspec.structs.fields(ServerConfig))


def load(
    path: Path | None, environment: Mapping[str, str], flags: Mapping[str, Any] = {}
) -> tuple[ServerConfig, list[str]]:
    """Return the configuration and its warnings. Flags whose value is None are ignored.

    Raises CorgiError "invalid-configuration", which names the key, or "unsafe-listener".
    """
    merged, warnings = gather(path, environment, flags)
    config = check(merged)
    return config, [*warnings, *warnings_of(config)]


def gather(
    path: Path | None, environment: Mapping[str, str], flags: Mapping[str, Any]
) -> tuple[dict[str, Any], list[str]]:
    """Merge the file, the environment and the flags. Return the values, which ``check`` validates, and warnings."""
    in_file = {} if path is None else _read_file(path)
    for key in in_file.keys() & set(KEYS):
        refuse_if_empty(key, in_file[key], f"{key} in {path}")
        if key in TLS_FILES and path is not None and isinstance(in_file[key], str):
            in_file[key] = str(path.absolute().parent / in_file[key])
    if path is not None:
        _resolve_provider_files(in_file.get("identity_providers"), path.absolute().parent)
    in_environment, warnings = from_environment(ServerConfig, environment)
    return in_file | in_environment | from_flags(ServerConfig, flags), warnings


def _resolve_provider_files(entries: object, folder: Path) -> None:
    """Let the paths in a file's providers start at its folder."""
    for entry in entries if isinstance(entries, list) else ():
        for key in FILE_KEYS:
            if isinstance(entry, dict) and isinstance(entry.get(key), str) and entry[key]:
                entry[key] = str(folder / entry[key])


def warnings_of(config: ServerConfig) -> list[str]:
    """Return warnings about a valid but risky configuration."""
    warnings = _misplaced(config)
    asked = [name for name, word in config.kafka_protocols.items() if word == SASL_PLAINTEXT]
    if asked and config.authentication != "required":
        warnings.append(
            f"only Kafka clients are authenticated: anyone who can reach {config.listen} can read and write all data"
        )
    if not config.acls and (unlimited := [user.name for user in config.users if not user.superuser]):
        warnings.append(
            f"there are no acls, so {unlimited[0]!r} and all other users of this configuration are administrators on "
            "every port: add acls, set superuser = true, or delete the users if they have been imported"
        )
    open_ones = [name for name in asked if not is_loopback(config.kafka_listeners[name].host)]
    if open_ones and not config.tls_required and sends_passwords(parse_mechanisms(config.kafka_mechanisms)):
        warnings.append(f"kafka_mechanisms includes PLAIN: listener {open_ones[0]!r} receives passwords unencrypted")
    return warnings


def _misplaced(config: ServerConfig) -> list[str]:
    """Warn if this node's entry in ``members`` differs from ``listen``. Port forwarding may explain that."""
    listen, own = config.listen_address, next(one.peer_address for one in config.everyone if one.node == config.node)
    there = is_wildcard(listen.host) or is_loopback(listen.host) == is_loopback(own.host)
    if there and own.port == listen.port:
        return []
    mismatch = f"members: other nodes expect node {config.node} at {own}, but it listens at {listen}"
    return [f"{mismatch}: this works only with port forwarding"]


def check(values: Mapping[str, Any]) -> ServerConfig:
    """Validate merged values. Raises the same errors as ``load``."""
    _refuse_unknown_keys(values)
    for key in ("node", "data"):
        if key not in values:
            raise _refuse(f"the key {key!r} is missing", hint="see: corgi server --example-config")
    try:
        with DECODER_LOCK:
            config = msgspec.convert(values, ServerConfig)
    except msgspec.ValidationError as error:
        raise _refuse(_explain(error, values)) from None
    _check_tls(config)
    _check_listeners(config)
    _check_members(config)
    try:
        config.security  # noqa: B018 - raises if invalid
    except CorgiError as error:
        raise _refuse(error.message, hint=error.hint) from None
    _check_file_users(config, states_mode="authentication" in values)
    return config


def _read_file(path: Path) -> dict[str, Any]:
    try:
        text = text_of(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        raise _refuse(
            f"the file {str(path)!r} cannot be read: {why}", hint="check the path given to --config"
        ) from None
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise _refuse(f"the file {str(path)!r} nests its values too deeply") from None
    except ValueError as error:  # not TOML, or a number of thousands of digits
        raise _refuse(f"the file {str(path)!r} is not TOML: {error}") from None


def _refuse_unknown_keys(values: Mapping[str, Any]) -> None:
    for key in values:
        if key not in KEYS:
            raise _unknown(key, KEYS, "")
    for name, kind in NESTED.items():
        known = tuple(field.name for field in msgspec.structs.fields(kind))
        entries = values.get(name)
        for entry in entries if isinstance(entries, list) else ():
            for key in entry if isinstance(entry, dict) else ():
                if key not in known:
                    raise _unknown(key, known, f" in an entry of {name}")


def _unknown(key: str, known: tuple[str, ...], where: str) -> CorgiError:
    near = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    hint = f"did you mean {near[0]!r}?" if near else "the keys are: " + ", ".join(known)
    return _refuse(f"unknown key {key!r}{where}", hint=hint)


def _check_members(config: ServerConfig) -> None:
    everyone = config.everyone
    seen: dict[int | Address, str] = {}
    for member in everyone:
        for fact, what in ((member.node, f"node {member.node}"), (_address(member), member.address)):
            if fact in seen:
                raise _refuse(f"members: {what} is listed twice")
            seen[fact] = what
    try:
        config.kafka_advertised  # noqa: B018 - raises if invalid
    except CorgiError as error:
        raise _refuse(error.message, hint=error.hint) from None
    if config.node not in seen:
        listed = ", ".join(str(member.node) for member in everyone)
        raise _refuse(f"members: this node ({config.node}) is not among the members {listed}")


def _address(member: Member) -> Address:
    try:
        addresses = (member.peer_address, member.client_address)
    except CorgiError as error:
        raise _refuse(f"members: {error.message}") from None
    for address in addresses:
        if is_wildcard(address.host):
            raise _refuse(
                f"members: {address} is a wildcard address, which other nodes cannot connect to",
                hint="use addresses that other nodes can reach; only listen may be a wildcard",
            )
    return addresses[0]


def _check_file_users(config: ServerConfig, *, states_mode: bool) -> None:
    """Refuse users that look like a protection, and are none."""
    if config.users and not states_mode:
        raise _refuse(
            f"the configuration has users, but does not say whether clients of {config.listen} must log in",
            hint='set authentication = "required", or "off" to let anyone who reaches that port read and write',
        )
    unlimited = [] if config.acls else [user.name for user in config.users if not user.superuser]
    if unlimited and config.authentication != "off":
        raise _refuse(
            f"there are no acls, so the user {unlimited[0]!r} would be an administrator",
            hint="add acls, set superuser = true, or delete the users if they have been imported",
        )


def _check_tls(config: ServerConfig) -> None:
    """Refuse a partial TLS configuration, which must never fall back to plaintext."""
    missing = [key for key in TLS_FILES if not getattr(config, key)]
    unused = config.tls_mode == "off" or (config.tls_mode is None and len(missing) == len(TLS_FILES))
    if missing and not unused:
        raise _refuse(f"TLS needs {', '.join(TLS_FILES)}, but {missing[0]} is not set", hint="see: corgi cluster init")


def _check_listeners(config: ServerConfig) -> None:
    phrase = config.listen_without_authentication
    if phrase not in ("", UNSAFE_PHRASE):
        raise _refuse(f"listen_without_authentication must be empty or {UNSAFE_PHRASE!r}, not {phrase!r}")
    try:
        words = config.kafka_protocols
        kafka_logins = config.tls_required and (config.kafka_authentication or config.authentication) == "required"
        sasl = config.kafka_authentication in (None, "required")
        kafka = [
            ("kafka_listen", str(address), kafka_logins or (sasl and words[name] == SASL_PLAINTEXT))
            for name, address in config.kafka_listeners.items()
        ]
    except CorgiError as error:
        raise _refuse(error.message) from None
    native = config.tls_required and config.authentication == "required"
    metrics = config.tls_required and (config.metrics_authentication or config.authentication) == "required"
    for key, text, asked in (
        ("listen", config.listen, native), ("metrics_listen", config.metrics_listen, metrics), *kafka
    ):  # fmt: skip
        if not text and key == "metrics_listen":
            continue
        try:
            address = parse_address(text, what=key)
        except CorgiError as error:
            raise _refuse(error.message) from None
        if not is_loopback(address.host) and not phrase and not asked:
            raise CorgiError(
                "unsafe-listener",
                f"{key} = {text!r} is reachable from other machines and does not require both TLS and authentication",
            )


def _explain(error: msgspec.ValidationError, values: Mapping[str, Any]) -> str:
    """Reword a msgspec error, for example as ``node = 0: expected an integer from 1 to 65535``."""
    why, _, where = str(error).partition(" - at `$")
    path = where.rstrip("`").lstrip(".")
    if path in values and path not in SECRET_KEYS:
        return f"{path} = {values[path]!r}: {_expected(path)}"
    return f"{path}: {why[:1].lower()}{why[1:]}"


def _expected(key: str) -> str:
    return f"expected {describe_keys(ServerConfig)[key].accepts}"


def _refuse(message: str, *, hint: str = "") -> CorgiError:
    return CorgiError("invalid-configuration", message, hint=hint)
