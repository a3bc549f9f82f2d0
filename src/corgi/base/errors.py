# ruff: noqa: E501 (the table reads best in rows)
"""Exception classes and the table of error codes.

Each error has a stable text ``code`` for users and programs, a ``number`` for the wire, a flag that says whether a
retry can succeed, and a hint. Users never see the numbers.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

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
    "member-epoch-over", "node-id-in-use",
    "spool-full",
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
    ErrorKind(1, "unknown-topic", False, "The topic does not exist.", "create it: corgi topic create NAME --partitions N"),
    ErrorKind(2, "unknown-partition", False, "The topic has no such partition.", "see: corgi topic describe NAME"),
    ErrorKind(3, "topic-exists", False, "A topic of this name exists already.", "choose another name, or use the one that exists"),
    ErrorKind(4, "invalid-topic-name", False, "The name cannot name a topic.",
              "use 1 to 249 letters, digits, '.', '_' or '-', not starting with '__'"),
    ErrorKind(5, "invalid-argument", False, "A value is out of its range or of the wrong form.", "correct what the message names: the same call is refused again"),
    ErrorKind(6, "record-too-large", False, "The record or batch is larger than the topic allows.",
              "send smaller records or raise the topic's max_batch_bytes"),
    ErrorKind(7, "corrupt-batch", False, "The record batch fails its checksum or contradicts itself.",
              "the client or the network damaged it; send it again from the source"),
    ErrorKind(8, "offset-out-of-range", False, "The offset lies outside what the partition holds.",
              "start from earliest, latest or a time"),
    ErrorKind(9, "out-of-order-sequence", False, "An idempotent producer left a gap in its sequence numbers.",
              "this is a fault of the client library; create the producer anew"),
    ErrorKind(10, "producer-fenced", False, "A newer producer of the same identity has taken over.", "stop this producer"),
    ErrorKind(11, "no-quorum", True, "No majority of the nodes can be reached.", "see: corgi status"),
    ErrorKind(12, "not-leader", True, "This node does not lead the group at the moment.", "the client asks another node by itself"),
    ErrorKind(13, "timeout", True, "No answer came in time; the outcome is unknown.",
              "an idempotent producer may retry without doubling"),
    ErrorKind(14, "overloaded", True, "The node holds as much unfinished work as it may.", "slow down, or add nodes"),
    ErrorKind(15, "disk-full", True, "The disk of too many nodes is full; writes are refused.",
              "shorten the retention of topics, delete some, or give the disks room; reading goes on"),
    ErrorKind(16, "unsupported-version", False, "The two sides share no protocol version.", "upgrade the older side"),
    ErrorKind(17, "malformed-frame", False, "The bytes are not a frame of this protocol.", "check that the port is Corgi's native port"),
    ErrorKind(18, "frame-too-large", False, "The frame is larger than this node accepts.", "send smaller batches"),
    ErrorKind(19, "wrong-cluster", False, "The two sides belong to different clusters.", "check the addresses and the data folder"),
    ErrorKind(20, "data-folder-in-use", False, "Another process uses the data folder.", "stop it, or give this node a folder of its own"),
    ErrorKind(21, "data-folder-empty", False, "The folder holds no node, and a node is not made by itself.",
              "start once with --bootstrap for a new cluster, or with --rejoin to replace a lost disk"),
    ErrorKind(22, "log-damaged", False, "The identity of the node is gone, or what its log says contradicts itself.",
              "restore the folder, or empty it and start with --rejoin while the other nodes run"),
    ErrorKind(23, "disk-failed", False, "A write or sync failed; the node has stopped.", "check the disk, then restart the node"),
    ErrorKind(24, "port-in-use", False, "The port is taken by another process.", "choose another port or stop that process"),
    ErrorKind(25, "unreachable", True, "No node of the cluster answers.", "check the addresses and that the nodes run"),
    ErrorKind(26, "closed", False, "The client or node is closed.", "open a new one"),
    ErrorKind(27, "recovering", True, "The node does not vote until it has recovered from a majority.", "wait; see: corgi status"),
    ErrorKind(28, "invalid-configuration", False, "The configuration cannot be used.", "see docs/reference/configuration.md; a whole example: corgi server --example-config"),
    ErrorKind(29, "partition-not-open", True, "The partition is being created or deleted.", "retry in a moment"),
    ErrorKind(30, "invariant-failed", False, "The node found a fault in itself and stopped.", "keep the folder and report it"),
    ErrorKind(31, "unsafe-listener", False, "A listener off the loopback has no authentication.",
              "listen on 127.0.0.1, or set listen_without_authentication = \"yes, anybody may read and write\""),
    ErrorKind(32, "unsettled", True, "The command was superseded; it was not applied.", "retry"),
    ErrorKind(33, "record-damaged", True, "Stored bytes fail their checksum; another node may hold a good copy.",
              "see: corgi status; the record is served from another node"),
    ErrorKind(34, "codec", False, "A value cannot be encoded or decoded.", "check the type given to mq.topic(...)"),
    ErrorKind(35, "outcome-unknown", False, "The connection ended before the answer; the message may be stored or not.",
              "use an idempotent producer, which retries safely"),
    ErrorKind(36, "record-lost", False, "Stored records are damaged on every node that holds them.",
              "begin again behind them: the message names the range; see: corgi status"),
    ErrorKind(38, "snapshot-damaged", False, "A snapshot in the data folder, or what a peer sent of one, cannot be used.",
              "empty the folder and start with --rejoin while the other nodes run"),
    ErrorKind(39, "internal-error", False, "The client met a fault of its own and takes no more calls.",
              "report it with the traceback in the log (logger corgi.client); connect anew to go on"),
    ErrorKind(40, "output-failed", False, "What a command prints cannot be written.", "free space there, or send it elsewhere"),
    ErrorKind(41, "invalid-record", False, "The topic does not take such a record.",
              "compacted topics and those with queues want a key for each record, those with delays a number in the header for it"),
    ErrorKind(45, "consumer-fenced", False, "Another consumer of the group has taken over.",
              "what it did not commit, its successor does again; members of groups join anew by themselves, readers of a queue end"),
    ErrorKind(46, "unknown-member", False, "The consumer is no member of its group, or no longer.",
              "the SDK joins anew by itself; see: corgi group describe NAME"),
    ErrorKind(47, "unknown-group", False, "There is no such consumer group.", "see: corgi group list"),
    ErrorKind(48, "group-not-empty", False, "The consumer group has members.", "stop its consumers first"),
    ErrorKind(49, "checkpoint-moved", False, "The checkpoint is not where the caller took it to be.",
              "read it anew; to move it back, reset it: corgi group reset NAME"),
    ErrorKind(50, "transaction-fenced", False, "A newer producer of the same transactional name has taken over.",
              "stop this producer, or give each one a name of its own"),
    ErrorKind(51, "transaction-ended", False, "The transaction has ended; nothing can be added to it.", "begin a new one"),
    ErrorKind(52, "transaction-aborted", False, "The transaction was aborted; nothing of it is visible.",
              "do it again from its beginning; if it took too long, raise its timeout"),
    ErrorKind(53, "transaction-in-progress", True, "A transaction that has not ended is in the way.", "retry in a moment; see: corgi tx list"),
    ErrorKind(54, "unknown-transaction", False, "There is no such transaction or prepared message.", "see: corgi tx list"),
    ErrorKind(55, "handler-timeout", True, "A handler took longer than it may.", "raise handler_timeout, or find what it waits for"),
    ErrorKind(56, "not-delivered", False, "The message was not delivered to this consumer, or was taken from it since.",
              "acknowledge the messages that this subscription gave you, while it holds their partition"),
    ErrorKind(60, "inconsistent-protocol", False, "The consumer does not fit to the members that its group has.",
              "use one kind of client, with one way of assigning, in a group; others take a group of another name"),
    ErrorKind(61, "member-id-required", True, "The consumer joins again under the name that it was just given.", "Kafka clients do so by themselves"),
    ErrorKind(62, "generation-over", True, "The consumer group has gone on to another generation of members.", "Kafka clients join again by themselves"),
    ErrorKind(63, "rebalancing", True, "The members of the consumer group are sharing anew.", "Kafka clients join again by themselves"),
    ErrorKind(64, "instance-fenced", False, "A newer process of the same group instance id has taken over.",
              "stop this one, or give each process a group.instance.id of its own"),
    ErrorKind(65, "checkpoint-unstable", True, "A transaction or a claim that has not ended may still move the checkpoint.", "retry in a moment"),
    ErrorKind(66, "invalid-session-timeout", False, "The session time-out of a group's member is too short or too long.", "set session.timeout.ms between 500 and 3,600,000"),
    ErrorKind(67, "metadata-too-large", False, "The text of a checkpoint is too long.", "it may have 4,096 characters"),
    ErrorKind(68, "authentication-failed", False, "It is not known who is at the other end of a connection.",
              "check the user, the password and the mechanism; see docs/guides/kafka.md"),
    ErrorKind(69, "too-many-partitions", False, "A consumer group would share more partitions, or slices of them, than it may.",
              "consume fewer topics in one group, or cut partitions into fewer slices"),
    ErrorKind(70, "too-many-groups", False, "There are as many consumer groups as may be.", "delete those that nobody needs: corgi group delete NAME"),
    ErrorKind(71, "too-many-members", True, "The consumer group has as many members as it may.",
              "let one consumer handle more at a time, or use several groups"),
    ErrorKind(72, "too-many-subscriptions", True, "The connection has as many subscriptions as it may, one for each partition.",
              "close subscriptions that are not needed, or use another client for some"),
    ErrorKind(73, "timer-over", False, "The message was published already, or its timer was cancelled more than a minute ago.", "see which are to come: corgi timer ls"),
    ErrorKind(74, "member-epoch-over", True, "The member of a consumer group has been given another assignment since.", "Kafka clients take it by themselves"),
    ErrorKind(79, "node-id-in-use", False, "Another process runs as this node.",
              "a copied data folder makes no new node: give this machine an empty one, and have it join (corgi node invite)"),
    ErrorKind(80, "spool-full", True, "No majority takes the messages, and the node has no room to keep more until one does.",
              "bring the other nodes back (see: corgi status), or give the node room: its disk, and spool_bytes"),
)  # fmt: skip

BY_NUMBER: dict[int, ErrorKind] = {row.number: row for row in _ROWS}
BY_CODE: dict[str, ErrorKind] = {row.code: row for row in _ROWS}
assert len(BY_NUMBER) == len(BY_CODE) == len(_ROWS)

LIMITS = frozenset((69, 70, 71, 72))  # older clients that do not know these codes receive "overloaded"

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
RECORD_DAMAGED = BY_CODE["record-damaged"].number
RECORD_LOST = BY_CODE["record-lost"].number
CONSUMER_FENCED = BY_CODE["consumer-fenced"].number
CHECKPOINT_MOVED = BY_CODE["checkpoint-moved"].number
TRANSACTION_FENCED = BY_CODE["transaction-fenced"].number
TRANSACTION_ENDED = BY_CODE["transaction-ended"].number
TRANSACTION_ABORTED = BY_CODE["transaction-aborted"].number
TRANSACTION_IN_PROGRESS = BY_CODE["transaction-in-progress"].number
INVALID_RECORD = BY_CODE["invalid-record"].number


class CorgiError(Exception):
    """Base class of all Corgi errors.

    Attributes:
        code: Stable identifier, such as ``"unknown-topic"``.
        message: Description of the failure.
        hint: Suggested remedy.
        retryable: Whether the same call may succeed later.
    """

    def __init__(self, code: Code, message: str = "", *, hint: str = "") -> None:
        kind = BY_CODE[code]
        self.kind = kind
        self.code: Code = code
        self.message = message or kind.meaning
        self.hint = hint or kind.hint
        self.retryable = kind.retryable
        super().__init__(code, self.message, self.hint)

    def copy(self) -> CorgiError:
        """Return a fresh copy to raise again. An exception accumulates the traceback of every raise."""
        return CorgiError(self.code, self.message, hint=self.hint)

    def __str__(self) -> str:
        return f"{self.message} [{self.code}] hint: {self.hint}"


class InvariantError(CorgiError):
    """An internal bug. The node that detects it stops."""

    def __init__(self, message: str) -> None:
        super().__init__("invariant-failed", message)


def error_from_number(number: int, message: str = "") -> CorgiError:
    """Build the error for a number received on the wire. An unknown number gives ``malformed-frame``."""
    kind = BY_NUMBER.get(number)
    if kind is None:
        return CorgiError("malformed-frame", f"the node answered with the unknown error number {number}: {message}")
    return CorgiError(kind.code, message)


def check(condition: bool, message: str) -> None:
    """Assert an invariant. Unlike ``assert``, this is never optimised away."""
    if not condition:
        raise InvariantError(message)
