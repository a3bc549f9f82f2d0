# ruff: noqa: E501 (the table reads best in rows)
"""Exception classes and the table of error codes.

Each error has a stable text ``code`` for users and programs, a ``number`` for the wire, a flag that says whether a
retry can succeed, and a hint. Users never see the numbers.
"""

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, override

from corgi.base.support.quoting import shorten_arguments

Code = Literal[
    "unknown-topic", "unknown-partition", "topic-exists", "invalid-topic-name", "invalid-argument",
    "record-too-large", "corrupt-batch", "offset-out-of-range", "out-of-order-sequence", "producer-fenced",
    "no-quorum", "not-leader", "timeout", "overloaded", "disk-full", "unsupported-version", "malformed-frame",
    "frame-too-large", "wrong-cluster", "data-folder-in-use", "data-folder-empty", "log-damaged", "disk-failed",
    "port-in-use", "unreachable", "closed", "recovering", "invalid-configuration", "partition-not-open",
    "invariant-failed", "unsafe-listener", "unsettled", "record-damaged", "codec", "outcome-unknown", "record-lost",
    "snapshot-damaged", "internal-error", "output-failed", "invalid-record", "consumer-fenced", "unknown-member",
    "unknown-group", "group-not-empty", "checkpoint-moved", "transaction-fenced", "transaction-ended",
    "transaction-aborted", "transaction-in-progress", "unknown-transaction", "handler-timeout", "not-delivered",
    "inconsistent-protocol", "member-id-required", "generation-over", "rebalancing", "instance-fenced",
    "checkpoint-unstable", "invalid-session-timeout", "metadata-too-large", "authentication-failed",
    "too-many-partitions", "too-many-groups", "too-many-members", "too-many-subscriptions", "timer-over",
    "member-epoch-over", "node-id-in-use", "spool-full", "backup-cut-failed", "backup-interrupted",
    "backup-damaged", "backup-store-failed", "unknown-backup", "duplicate", "too-many-dedup-ids",
    "unknown-schedule", "too-many-schedules", "request-too-large", "not-found", "method-not-allowed",
    "origin-refused", "unsupported-media-type", "tls-failed", "tls-required", "certificate-refused", "node-removed",
    "permission-denied", "unknown-user", "user-exists", "unknown-token", "quota-exceeded", "last-administrator",
    "directory-full", "cluster-replaced", "namespace-in-use",
    "topic-mirrored", "mirror-conflict", "mirror-fenced", "mirror-source-failed", "promotion-refused", "job-over",
    "unknown-job", "job-waiting", "too-many-steps", "invalid-step", "name-in-use", "ambiguous-key",
    "object-unavailable", "store-unusable", "backup-incomplete", "topic-frozen", "topic-full", "store-moving",
    "job-failed", "result-expired", "no-worker", "retries-pending",
]  # fmt: skip


class ErrorKind(NamedTuple):
    """One row of the error table."""

    number: int
    code: Code
    retryable: bool
    meaning: str
    hint: str


OK = 0

_ROWS: tuple[ErrorKind, ...] = (
    ErrorKind(1, "unknown-topic", False, "The topic does not exist.", "create it: corgi topic create NAME --kind KIND --partitions N"),
    ErrorKind(2, "unknown-partition", False, "The partition does not exist in this topic.", "list its partitions: corgi topic describe NAME"),
    ErrorKind(3, "topic-exists", False, "A topic with this name already exists.", "choose another name, or use the existing topic"),
    ErrorKind(4, "invalid-topic-name", False, "The topic name is invalid.",
              "use 1 to 249 letters, digits, '.', '_' or '-'; the names of system topics are reserved"),
    ErrorKind(5, "invalid-argument", False, "An argument is out of range or malformed.", "correct the argument named in the message; retrying the same call will fail again"),
    ErrorKind(6, "record-too-large", False, "The record or batch is larger than the topic allows.",
              "send smaller records, or raise the topic's max_batch_bytes, up to Corgi's limit of 16 MiB"),
    ErrorKind(7, "corrupt-batch", False, "The record batch has a bad checksum or inconsistent fields.",
              "the client or the network corrupted the batch; publish the records again"),
    ErrorKind(8, "offset-out-of-range", False, "The offset is outside the range that the partition stores.",
              "start from earliest, latest or a timestamp"),
    ErrorKind(9, "out-of-order-sequence", False, "An idempotent producer left a gap in its sequence numbers.",
              "this is a bug in the client library; create a new producer"),
    ErrorKind(10, "producer-fenced", False, "A newer producer with the same id has fenced this one.", "stop this producer"),
    ErrorKind(11, "no-quorum", True, "A majority of the nodes is unreachable.", "check which nodes are down: corgi status"),
    ErrorKind(12, "not-leader", True, "This node is not the leader of the Paxos group.", "the client retries on another node automatically"),
    ErrorKind(13, "timeout", True, "The request timed out; its outcome is unknown.",
              "an idempotent producer can retry without creating duplicates"),
    ErrorKind(14, "overloaded", True, "The node has reached its limit of pending requests or of memory.",
              "reduce the request rate, or add nodes"),
    ErrorKind(15, "disk-full", True, "Too many nodes are out of disk space, or of open files, for this write.",
              "corgi status names them and their largest topics; trim or delete topics, shorten retention, or add space"),
    ErrorKind(16, "unsupported-version", False, "The request or data needs a newer release, or a feature level that is not active.",
              "corgi cluster level shows each node's release; upgrade any older node or client, then run: corgi cluster level --raise"),
    ErrorKind(17, "malformed-frame", False, "The data received is not a valid protocol frame.", "check that the port is Corgi's native port"),
    ErrorKind(18, "frame-too-large", False, "The frame exceeds this node's size limit.", "send smaller batches"),
    ErrorKind(19, "wrong-cluster", False, "The two sides belong to different clusters.", "check the addresses and the data folder"),
    ErrorKind(20, "data-folder-in-use", False, "Another process is using the data folder.", "stop that process, or give this node its own data folder"),
    ErrorKind(21, "data-folder-empty", False, "The data folder has not been initialised.",
              "check that its disk is mounted; then start once with --bootstrap for a new cluster, or with --rejoin to replace a lost disk; without another node, run corgi backup restore"),
    ErrorKind(22, "log-damaged", False, "The node's identity file is missing, or its log is inconsistent.",
              "restore the data folder, or empty it and start with --rejoin while the other nodes are running"),
    ErrorKind(23, "disk-failed", False, "A disk write or sync failed; the node has stopped.", "check the disk, then restart the node"),
    ErrorKind(24, "port-in-use", False, "The port is in use by another process.", "choose another port or stop that process"),
    ErrorKind(25, "unreachable", True, "No node of the cluster is reachable.", "check the addresses and that the nodes are running"),
    ErrorKind(26, "closed", False, "The client or node is closed.", "create a new client or node"),
    ErrorKind(27, "recovering", True, "The node is recovering from its peers and cannot vote yet.", "wait for recovery to finish; see: corgi status"),
    ErrorKind(28, "invalid-configuration", False, "The configuration is invalid.", "see docs/reference/configuration.md; for a complete example run: corgi server --example-config"),
    ErrorKind(29, "partition-not-open", True, "The partition is being created or deleted.", "retry in a moment"),
    ErrorKind(30, "invariant-failed", False, "The node hit an internal error, and has stopped or closed the connection.", "keep the data folder and report the bug"),
    ErrorKind(31, "unsafe-listener", False, "A listener on a non-loopback address has no authentication.",
              "listen on 127.0.0.1, or set listen_without_authentication = \"allow anyone to read and write\""),
    ErrorKind(32, "unsettled", True, "The command was superseded and was not applied.", "retry"),
    ErrorKind(33, "record-damaged", True, "A stored record fails its checksum; another node may have an intact copy.",
              "retry to read it from another node; see: corgi status"),
    ErrorKind(34, "codec", False, "A value cannot be encoded or decoded.", "check the type passed to mq.topic(...)"),
    ErrorKind(35, "outcome-unknown", False, "The write may have taken effect or not.",
              "use an idempotent producer, which retries safely"),
    ErrorKind(36, "record-lost", False, "Stored records are corrupt on every replica, or were declared lost in object storage.",
              "resume after the offset range that the message or corgi status names"),
    ErrorKind(38, "snapshot-damaged", False, "A snapshot in the data folder, or one received from a peer, is corrupt.",
              "empty the data folder and start with --rejoin while the other nodes are running"),
    ErrorKind(39, "internal-error", False, "The client hit an internal error and accepts no more calls.",
              "report the bug with the logged traceback (logger corgi.client); connect again to continue"),
    ErrorKind(40, "output-failed", False, "The command's output cannot be written.", "free disk space at the destination, or redirect the output"),
    ErrorKind(41, "invalid-record", False, "The topic does not accept this record.",
              "compacted topics and topics with queues require a key on every record; a delay header must be "
"a number"),
    ErrorKind(45, "consumer-fenced", False, "Another consumer in the group has taken over.",
              "the new owner reprocesses uncommitted messages; group members rejoin automatically, queue "
"readers stop"),
    ErrorKind(46, "unknown-member", False, "The consumer is not a member of its consumer group.",
              "the SDK rejoins automatically; see: corgi group describe NAME"),
    ErrorKind(47, "unknown-group", False, "The consumer group does not exist.", "see: corgi group list"),
    ErrorKind(48, "group-not-empty", False, "The consumer group still has members.", "stop its consumers first"),
    ErrorKind(49, "checkpoint-moved", False, "The checkpoint (committed offset) differs from the expected one.",
              "read the checkpoint again; to move it back, run: corgi group reset NAME"),
    ErrorKind(50, "transaction-fenced", False, "A newer producer with the same transactional name has fenced this one.",
              "stop this producer, or give each producer a unique name"),
    ErrorKind(51, "transaction-ended", False, "The transaction has already ended.", "begin a new transaction"),
    ErrorKind(52, "transaction-aborted", False, "The transaction was aborted; none of its messages are visible.",
              "retry the whole transaction; if it timed out, raise its timeout"),
    ErrorKind(53, "transaction-in-progress", True, "An open transaction blocks this operation.", "retry in a moment; see: corgi tx list"),
    ErrorKind(54, "unknown-transaction", False, "The transaction or prepared message does not exist.", "see: corgi tx list"),
    ErrorKind(55, "handler-timeout", True, "A handler exceeded its timeout.", "raise handler_timeout, or find out where the handler blocks"),
    ErrorKind(56, "not-delivered", False, "The message was not delivered to this consumer, or has since been reassigned.",
              "acknowledge only messages from this subscription, and only while it owns their partition"),
    ErrorKind(60, "inconsistent-protocol", False, "The consumer's protocol is incompatible with the other members of its group.",
              "use one client type and one assignment strategy per consumer group"),
    ErrorKind(61, "member-id-required", True, "The consumer must rejoin with the member id it was just assigned.", "Kafka clients do this automatically"),
    ErrorKind(62, "generation-over", True, "The consumer group has moved to a newer generation.", "Kafka clients rejoin automatically"),
    ErrorKind(63, "rebalancing", True, "The consumer group is rebalancing.", "Kafka clients rejoin automatically"),
    ErrorKind(64, "instance-fenced", False, "A newer process with the same group instance id has fenced this one.",
              "stop this process, or give each process a unique group.instance.id"),
    ErrorKind(65, "checkpoint-unstable", True, "An open transaction or a change of owner may still move the checkpoint.", "retry in a moment"),
    ErrorKind(66, "invalid-session-timeout", False, "The session timeout is out of range.", "set session.timeout.ms between 500 and 3,600,000"),
    ErrorKind(67, "metadata-too-large", False, "The checkpoint's metadata is too long.", "use at most 4,096 characters"),
    ErrorKind(68, "authentication-failed", False, "Authentication failed.",
              "check the user and the password, token or certificate; see docs/guides/operations/users.md"),
    ErrorKind(69, "too-many-partitions", False, "The consumer group would exceed its limit of partitions or partition slices.",
              "consume fewer topics in one group, or use fewer slices per partition"),
    ErrorKind(70, "too-many-groups", False, "The cluster has reached its limit of consumer groups.", "delete unused groups: corgi group delete NAME"),
    ErrorKind(71, "too-many-members", True, "The consumer group has reached its limit of members.",
              "raise the concurrency of each consumer, or use several groups"),
    ErrorKind(72, "too-many-subscriptions", True, "The connection has reached its limit of subscriptions (each partition counts as one).",
              "close unused subscriptions, or spread them over several clients"),
    ErrorKind(73, "timer-over", False, "The delayed message was already published, or its timer was cancelled more than a minute ago.", "list the pending timers: corgi timer list"),
    ErrorKind(74, "member-epoch-over", True, "The consumer's member epoch is stale: its assignment has changed.", "Kafka clients pick up the new assignment automatically"),
    ErrorKind(79, "node-id-in-use", False, "Another process is running with this node id.",
              "a copy of a data folder is not a new node: start with an empty folder and join the cluster "
"(corgi node invite)"),
    ErrorKind(80, "spool-full", True, "There is no quorum, and the node's spool is full.",
              "restart the other nodes (see: corgi status), or add disk space and raise spool_bytes"),
    ErrorKind(93, "backup-cut-failed", False, "No consistent cut of the cluster could be taken for a backup.",
              "check the cluster with corgi status; on slow disks or links, allow a longer pause with --max-pause"),
    ErrorKind(94, "backup-interrupted", False, "A node no longer has the snapshot that a backup was reading.",
              "run the backup again; it reuses the data that was already uploaded"),
    ErrorKind(95, "backup-damaged", False, "An object of a backup is missing, truncated or corrupt.",
              "use another backup (corgi backup list), and take a new one with --full"),
    ErrorKind(96, "backup-store-failed", False, "The folder or bucket of a backup cannot be read or written.",
              "check the location, its permissions and free space; for S3, also the endpoint, region and credentials"),
    ErrorKind(97, "unknown-backup", False, "The location has no such backup.", "see: corgi backup list LOCATION"),
    ErrorKind(105, "duplicate", False, "An earlier publish has the same deduplication ID.", "the client returns the earlier receipt instead of this error"),
    ErrorKind(106, "too-many-dedup-ids", False, "The Paxos group's table of deduplication IDs is full; the message was not stored.",
              "use a shorter dedup_for, or spread the messages over more partitions"),
    ErrorKind(107, "unknown-schedule", False, "The schedule does not exist.", "see: corgi schedule list"),
    ErrorKind(108, "too-many-schedules", False, "The Paxos group has reached its limit of schedules.", "delete unused schedules, or make their messages smaller"),
    ErrorKind(109, "request-too-large", False, "The HTTP request exceeds a size limit of the gateway.", "send less data per request"),
    ErrorKind(110, "not-found", False, "The gateway has no resource at this path.", "check the path and its IDs; /openapi.json lists the operations"),
    ErrorKind(111, "method-not-allowed", False, "The resource does not support this HTTP method.", "use a method from the Allow header"),
    ErrorKind(112, "origin-refused", False, "The gateway does not accept requests for this host name or from this site.",
              "start the gateway with --allow-host or --allow-origin"),
    ErrorKind(113, "unsupported-media-type", False, "The gateway cannot read a request body of this type or encoding.",
              "send an uncompressed body of a type that /openapi.json lists"),
    ErrorKind(81, "tls-failed", False, "The TLS handshake failed.",
              "check the CA file, the host name and the expiry of the certificates; see docs/guides/operations/tls.md"),
    ErrorKind(82, "tls-required", False, "The node accepts only TLS connections.",
              "use a profile with TLS, pass --tls-ca FILE, or connect to corgis://HOST:PORT?ca=FILE"),
    ErrorKind(83, "certificate-refused", False, "The certificate is valid, but does not belong to this node.",
              "give each node its own certificate; see: corgi cluster tls"),
    ErrorKind(84, "node-removed", False, "The node was removed from the cluster.",
              "to add the machine again, empty its data folder and join with a new invitation: corgi node invite"),
    ErrorKind(86, "permission-denied", False, "The user lacks a permission for this request.",
              "show your permissions: corgi user whoami; an administrator adds more with: corgi user grant NAME"),
    ErrorKind(87, "unknown-user", False, "The user does not exist.", "see: corgi user list"),
    ErrorKind(88, "user-exists", False, "A user with this name already exists.", "change it with corgi user grant or corgi user password"),
    ErrorKind(89, "unknown-token", False, "The token does not exist.", "see: corgi token list"),
    ErrorKind(90, "quota-exceeded", True, "The user has reached its limit of connections to this node.",
              "close unused clients, or raise the limit: corgi user quota NAME --connections N"),
    ErrorKind(91, "last-administrator", False, "The cluster's last administrator cannot be removed.", "add another one first: corgi user add NAME --admin"),
    ErrorKind(92, "directory-full", False, "The cluster has reached its limit of users, access rules or tokens.",
              "remove unused ones, or create tokens with a shorter lifetime"),
    ErrorKind(120, "cluster-replaced", False, "The cluster was founded again, restored or recovered, and has another history.",
              "earlier offsets and leases are void: publish again what was not acknowledged, and restart consumers"),
    ErrorKind(125, "namespace-in-use", False, "A user's namespace would take consumer groups or transactions from another user.",
              "choose another name, or grant them explicitly with --group or --transactional-id"),
    ErrorKind(140, "topic-mirrored", False, "The topic is a copy that only its mirror may write to.",
              "write to the source cluster, or end the mirroring: corgi mirror promote"),
    ErrorKind(141, "mirror-conflict", False, "The mirrored partition has changed since the mirror read it.", "the mirror reads it again automatically"),
    ErrorKind(142, "mirror-fenced", False, "The topic is not mirrored, or was promoted.", "see: corgi mirror status"),
    ErrorKind(143, "mirror-source-failed", True, "The source cluster of a mirror cannot be read.",
              "check --from and the other --from options; see docs/guides/operations/mirror.md"),
    ErrorKind(144, "promotion-refused", False, "The copy may be incomplete, so its topics were not promoted.",
              "stop the source's producers and consumers, and let the mirror catch up; if the source is gone, use --force"),
    ErrorKind(150, "job-over", False, "The job is already settled, or is not stored.", "see what became of it: corgi trace"),
    ErrorKind(151, "unknown-job", False, "The cluster has no job with this ID or name.",
              "a relay may still send it, so check the outbox's status; otherwise it was rolled back, or its outcome has expired"),
    ErrorKind(188, "job-waiting", False, "The flow waits for a sleep, a step's backoff or a value, which running it now would not end.",
              "see what it waits for with corgi job status, and send it the value or cancel it"),
    ErrorKind(152, "too-many-steps", False, "A job has reached a limit on the number or size of its steps.",
              "split the work among child jobs, or store large values elsewhere and return their location"),
    ErrorKind(153, "invalid-step", False, "A step contradicts the job's stored steps, or could never finish.",
              "correct the function, and then retry the job's dead letter"),
    ErrorKind(157, "name-in-use", False, "Another job of the topic has this name.",
              "choose another name; this one is free once that job's result has expired"),
    ErrorKind(159, "ambiguous-key", False, "A table's partitions do not show which message of the key is the newest.",
              "publish the key's value or a tombstone again; to repair all keys, copy the table: see docs/guides/topics.md"),
    ErrorKind(160, "object-unavailable", False, "Old messages cannot be read from object storage at the moment.",
              "try again later; for the cause, see: corgi store status"),
    ErrorKind(161, "store-unusable", False, "The object store cannot be reached, looks empty, or belongs to another copy of the cluster.",
              "see: corgi store status, and docs/guides/operations/object-storage.md"),
    ErrorKind(162, "backup-incomplete", False, "A backup lacks old messages that could not be read from object storage.",
              "repair the object store (corgi store status), and take a new backup"),
    ErrorKind(163, "topic-frozen", False, "The topic is frozen, because a promotion has handed it over to another cluster.",
              "use the promoted cluster; if the promotion was abandoned, run: corgi mirror unfreeze"),
    ErrorKind(164, "topic-full", True, "The topic has reached its max_bytes, and refuses new messages.",
              "consume or delete messages, or raise the topic's max_bytes"),
    ErrorKind(170, "store-moving", False, "Objects are still in another location, because a move is unfinished or was cancelled.",
              "delete nothing yet; to start or watch the move, run: corgi store move LOCATION"),
    ErrorKind(185, "job-failed", False, "The job has ended without a result.", "the error's state says how; for the job's history, see: corgi trace JOB_ID"),
    ErrorKind(186, "result-expired", False, "The job has ended, but its outcome is no longer stored.",
              "collect results sooner, or raise retention_ms of the topic TOPIC.results"),
    ErrorKind(187, "no-worker", True, "No worker is attached to the topic of a request, so the request was withdrawn.",
              "start a worker: mq.run(handler, TOPIC, group=...)"),
    ErrorKind(190, "retries-pending", True, "A run with until_idle has ended while failed messages wait for their next attempt.",
              "fix the cause, and run again after their backoff; to wait for them, pass **corgi.RETRY_FOR_A_DAY"),
)  # fmt: skip

BY_NUMBER: dict[int, ErrorKind] = {row.number: row for row in _ROWS}
BY_CODE: dict[str, ErrorKind] = {row.code: row for row in _ROWS}
assert len(BY_NUMBER) == len(BY_CODE) == len(_ROWS)

UNKNOWN_TOPIC = BY_CODE["unknown-topic"].number
UNKNOWN_PARTITION = BY_CODE["unknown-partition"].number
TOPIC_EXISTS = BY_CODE["topic-exists"].number
INVALID_TOPIC_NAME = BY_CODE["invalid-topic-name"].number
INVALID_ARGUMENT = BY_CODE["invalid-argument"].number
RECORD_TOO_LARGE = BY_CODE["record-too-large"].number
CORRUPT_BATCH = BY_CODE["corrupt-batch"].number
OFFSET_OUT_OF_RANGE = BY_CODE["offset-out-of-range"].number
OUT_OF_ORDER_SEQUENCE = BY_CODE["out-of-order-sequence"].number
PRODUCER_FENCED = BY_CODE["producer-fenced"].number
NO_QUORUM = BY_CODE["no-quorum"].number
NOT_LEADER = BY_CODE["not-leader"].number
TIMEOUT = BY_CODE["timeout"].number
OVERLOADED = BY_CODE["overloaded"].number
DISK_FULL = BY_CODE["disk-full"].number
PARTITION_NOT_OPEN = BY_CODE["partition-not-open"].number
RECOVERING = BY_CODE["recovering"].number
UNSETTLED = BY_CODE["unsettled"].number
CONSUMER_FENCED = BY_CODE["consumer-fenced"].number
CHECKPOINT_MOVED = BY_CODE["checkpoint-moved"].number
TRANSACTION_FENCED = BY_CODE["transaction-fenced"].number
TRANSACTION_IN_PROGRESS = BY_CODE["transaction-in-progress"].number
INVALID_RECORD = BY_CODE["invalid-record"].number
TOPIC_MIRRORED = BY_CODE["topic-mirrored"].number
TOPIC_FROZEN = BY_CODE["topic-frozen"].number
TOPIC_FULL = BY_CODE["topic-full"].number
MIRROR_CONFLICT = BY_CODE["mirror-conflict"].number
MIRROR_FENCED = BY_CODE["mirror-fenced"].number

IN_DOUBT_CODES = frozenset(("timeout", "no-quorum", "outcome-unknown"))
_ALSO_IN_DOUBT = frozenset(("cluster-replaced", "internal-error", "no-worker"))  # these never promised a refusal


class CorgiError(Exception):
    """Base class of all Corgi errors.

    Attributes:
        code: Stable identifier, such as ``"unknown-topic"``.
        message: Description of the failure.
        hint: Suggested remedy.
        retryable: Whether the same call may succeed later.
        in_doubt: Whether the write may have taken effect, or may still do so. If not, it has stored nothing, and
            never will. By default, it is true for `timeout`, `no-quorum` and `outcome-unknown`.
        outcomes: If items of `publish_many` have failed, the `Receipt` or `CorgiError` of each item. Otherwise empty.
    """

    outcomes: Sequence[Any] = ()

    def __init__(self, code: Code, message: str = "", *, hint: str = "", in_doubt: bool | None = None) -> None:
        kind = BY_CODE[code]
        self.kind = kind
        self.code: Code = code
        self.message = shorten_arguments(message) if message else kind.meaning
        self.hint = shorten_arguments(hint) if hint else kind.hint
        self.retryable = kind.retryable
        self.in_doubt = code in IN_DOUBT_CODES if in_doubt is None else in_doubt
        super().__init__(code, self.message, self.hint)

    def copy(self) -> CorgiError:
        """Return a fresh copy to raise again. An exception accumulates the traceback of every raise."""
        return CorgiError(self.code, self.message, hint=self.hint, in_doubt=self.in_doubt)

    @override
    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling and copying, which would otherwise pass ``args`` to a constructor that takes others."""
        return Exception.__new__, (type(self), *self.args), self.__dict__

    @override
    def __setstate__(self, state: dict[str, Any] | None) -> None:
        self.__dict__.update(state or {})
        self.__dict__.setdefault("in_doubt", True)  # an error of an earlier release promises nothing

    @override
    def __str__(self) -> str:
        return f"{self.message} [{self.code}] hint: {self.hint}"


class InvariantError(CorgiError):
    """An internal bug. It stops the scope that detects it (``broker/service/scopes``), or else the node."""

    def __init__(self, message: str) -> None:
        super().__init__("invariant-failed", message)


def reworded(error: CorgiError, message: str = "", *, hint: str = "") -> CorgiError:
    """Return a copy of an error with another message or hint."""
    return CorgiError(error.code, message or error.message, hint=hint or error.hint, in_doubt=error.in_doubt)


def without_tracebacks[E: BaseException](error: E) -> E:
    """Remove the tracebacks of an error and its causes, before it is kept as a value.

    A traceback holds the variables of all its callers. If one of them holds the error, that is a reference cycle.
    """
    pending: list[BaseException | None] = [error]
    while pending:
        if (one := pending.pop()) is not None and one.__traceback__ is not None:
            one.__traceback__ = None
            pending += (one.__cause__, one.__context__)
    return error


def write_error(error: CorgiError, *, in_doubt: bool) -> CorgiError:
    """Return the error that ends a write (ADR 81). ``error`` is its last failure.

    A write in doubt never reports a refusal. The new code is retryable if the refusal was, and has it as its cause.
    """
    if not in_doubt or error.code in IN_DOUBT_CODES or error.code in _ALSO_IN_DOUBT:
        if error.in_doubt == in_doubt:
            return error
        return CorgiError(error.code, error.message, hint=error.hint, in_doubt=in_doubt)
    text = f"the write may have taken effect, in whole or in part; its last error was {error.code}: {error.message}"
    doubt = CorgiError("timeout" if error.retryable else "outcome-unknown", text, hint=error.hint)
    doubt.__cause__ = error
    return doubt


def error_from_number(number: int, message: str = "") -> CorgiError:
    """Build the error for a number received on the wire. An unknown number gives ``malformed-frame``."""
    kind = BY_NUMBER.get(number)
    if kind is None:
        return CorgiError("malformed-frame", f"the node returned unknown error number {number}: {message}")
    return CorgiError(kind.code, message)


def check(condition: bool, message: str) -> None:
    """Assert an invariant. Unlike ``assert``, this is never optimised away."""
    if not condition:
        raise InvariantError(message)
