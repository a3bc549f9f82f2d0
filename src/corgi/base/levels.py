"""Feature levels: the rules, formats and messages that a cluster may use.

A release that adds any of them adds a level. Two releases run side by side during an upgrade, so nothing of a new level
is written, sent or applied until the cluster has been raised to it. Each Paxos group is raised by a record in its log
(``GroupState.level``): every replica applies earlier commands by the old rules and later ones by the new rules.

Invariant: a node never applies a record of a level that it does not know.
"""

from typing import NewType

from corgi.base.errors import CorgiError
from corgi.base.limits import LEVEL_3_REMEMBERED_MS, REMEMBERED_MS

Level = NewType("Level", int)

FIRST = Level(1)  # release 0.1.0
SERVED = Level(11)  # a Paxos group serves only from this level on (``broker/replication/gate``)
NEWEST = Level(12)  # tools/release.py raises it

# Level 2, release 0.2.0
LOG_TIME = Level(2)  # log time can be set back
CHECKPOINTS_BEYOND = Level(2)  # Kafka clients may commit offsets past the end of a partition
STAGED_TRANSACTIONS = Level(2)  # a transaction may be sent in one request
QUEUES = Level(2)  # topics may have queues
DELAYS = Level(2)  # messages may be delayed
PRODUCER_NAMES = Level(2)  # the log records the names of producers
SPOOLS = Level(2)  # topics may accept messages without a majority
REPLICA_SETS = Level(2)  # a Paxos group may move away from the cluster's founding nodes

# Level 3, release 0.3.0
SETTLED_CLEANUP = Level(3)  # topics may delete the messages that their consumer groups have settled
PACKED_TIMERS = Level(3)  # snapshots hold the timer tables in their packed form
ORDERED_TIMERS = Level(3)  # a timer may require that its predecessor was stored first
LARGE_RETRY_TABLES = Level(3)  # a million messages may wait for a retry; queue consumer groups can be reset
LARGE_DEAD_LETTERS = Level(3)  # a dead-letter topic may accept batches slightly above the 8 MiB limit
DATA_RECORDS = Level(3)  # deduplication IDs, named timers and recurring schedules
TRACE_NOTES = Level(3)  # `__checkpoints` records failed attempts, and which messages a commit handled
JOB_QUEUES = Level(3)  # queue topics accept messages without a key, priorities, and controls of their consumer groups
BACKUPS = Level(3)  # cuts for backups, and the pause after a restore
LEADER_GUARDS = Level(3)  # a command may require that its leader has not been replaced
USERS = Level(3)  # the replicated directory of users, rules and tokens, and `__audit`

# Level 4, release 0.4.0
FENCED_WRITES = Level(4)  # any command may require that its leader has not been replaced; settlements are idempotent
COMPACTED_TRANSACTIONS = Level(4)  # compaction covers transactional records and their markers
LARGE_BATCHES = Level(4)  # a topic may accept batches above 8 MiB
APPEND_TIME = Level(4)  # a leader may set the timestamps of batches; timestamp bounds and a deadline for compaction
OWNERS = Level(4)  # removed users, ended sessions, the owners of schedules and the sources of dead-letter topics
POLLS = Level(4)  # timed leases in one request, and the topic settings for labels and redrives, which SQS queues use
MOVED_DEADLINES = Level(4)  # backoffs and locks survive when log time is set back
LONGER_HISTORY = Level(4)  # ended timers and deduplication IDs outlast a step of the clocks
MIRRORS = Level(4)  # mirrored topics, which store batches at the offsets that they have in another cluster

# Level 5, release 0.5.0
ELAPSED_TIME = Level(5)  # durations are measured in a Paxos group's elapsed time, and log time is the latest date
LEASED_RUNS = Level(5)  # a settlement leases a run of offsets with one entry
VALUE_CHECKSUMS = Level(5)  # a snapshot keeps the checksum of each retained value
FENCED_TRANSFERS = Level(5)  # a Paxos group refuses the transfers of a deposed coordinator
CHUNKS = Level(5)  # small batches are merged into chunks, and snapshots have sparse slot tables
OBJECT_STORAGE = Level(5)  # old batches move to objects, and topics have a local retention
STANDBY_JOBS = Level(5)  # a standby copies job state, and deduplication IDs name their partition
COPIED_USERS = Level(5)  # a standby copies users, and records where each came from
MIRROR_STATUS = Level(5)  # a copy records open transactions, skipped offsets and its mirror's report
EXACT_STARTS = Level(5)  # a log start may be moved into a gap of the offsets, where a committed offset may be
DATED_BATCHES = Level(5)  # the index gives a batch without a timestamp the log time at which it was stored
STEERED_JOBS = Level(5)  # a cancelled job keeps its timed lease, and a postponed one waits without an attempt
ADDED_GROUPS = Level(5)  # ordinary topics may use added Paxos groups, and a topic may list its partitions' groups

# Level 6, release 0.6.0
OWNED_STORE = Level(6)  # the object store has ownership records, a location in the log, and declared losses
STANDBY_OWN_GROUPS = Level(6)  # a standby stores the settlements of consumer groups that its mirror does not select
HANDOVERS = Level(6)  # topics can be frozen, a promotion is recorded, and a mirror deletes offsets
EARLY_PROGRESS = Level(6)  # a copy records the progress that it had before its mirror began to lack results
OBJECT_BLOCKS = Level(6)  # an object begins with a table of its blocks, which are read on their own
END_NOTICES = Level(6)  # a topic can have an ended_topic
SETTLEMENT_FIELDS = Level(6)  # a settlement states its cause and verdicts, and the log records cancelled session leases
ACCEPTED_SIZES = Level(6)  # a delayed or scheduled message is published even if its topic's limit was lowered since
RESERVED_DEDUP_IDS = Level(6)  # operators' requests are recognised although the table of deduplication IDs is full
LETTER_DEDUP_IDS = Level(6)  # a dead letter that is stored apart from its settlement takes a deduplication ID
FREED_IDS = Level(6)  # a deduplication ID can be freed before its window ends
SPLIT_TIMERS = Level(6)  # a timer with several messages is split into one timer for each
EMPTY_PLACEHOLDERS = Level(6)  # a placeholder without sequences lets an unknown producer begin at any sequence

# Level 7, release 0.7.0
QUEUE_TRANSACTIONS = Level(7)  # topics with queues take part in two-phase transactions
PARTITION_TIMER_NAMES = Level(7)  # the name of a timer applies to one partition
TOPIC_SIZE_LIMITS = Level(7)  # a topic can have max_bytes, and nodes query its size
TIMERS_TOGETHER = Level(7)  # one command stores messages and timers, and replaces named timers
FILTERS = Level(7)  # consumer groups have filters, and a settled set records how far they have been applied
JOB_RESULTS = Level(7)  # a topic can have a results_group

# Level 8, release 0.8.0
LEASE_FLAGS = Level(8)  # a timed lease records whether it is a last attempt, and whether it is unordered
CONTINUED_JOBS = Level(8)  # letters mark offset readers; their copies pass filters, and results record their offsets
REUSED_NAMES = Level(8)  # a topic with results records whether it has the name of a deleted one
DELETION_FENCES = Level(8)  # `__groups` records the deletion of a consumer group, which workers cannot join meanwhile
SCHEDULE_MOVES = Level(8)  # the nodes move a schedule between Paxos groups, with its times
BATCH_IDS = Level(8)  # a deduplication entry can name a batch that is not committed yet
SLEEPING_BATCHES = Level(8)  # a leader ends the postponement of a batch when one of its jobs ends
SHARE_STARTS = Level(8)  # a share group's start records the partition count, which identifies added partitions

# Level 9, release 0.9.0
SEPARATE_IDS = Level(9)  # transactional IDs and prepared messages have separate limits
PARTITIONERS = Level(9)  # a topic can have a partitioner
DECLARED_SETTINGS = Level(9)  # a topic records how its settings were declared, for Kafka's DescribeConfigs
MANY_GROUPS = Level(9)  # a partition has more cursors and settled sets, and a consumer group a larger record
IDLE_GROUPS = Level(9)  # a Paxos group records when each consumer group was last used, and a deletion stops commits
KAFKA_OFFSETS = Level(9)  # a Kafka client may commit a negative offset, and its transactions lock out no other
WIDE_TRANSACTIONS = Level(9)  # a transaction has more partitions in one Paxos group
LETTERS_BEFORE_START = Level(9)  # a topic can keep dead letters for declared consumer groups that have not started
ORDERED_RESETS = Level(9)  # `__groups` records a reset, whose number each cursor and settled set stores
RECORDED_ENDINGS = Level(9)  # settlements record why jobs end; a standby copies that, and which groups have not started
UNIQUE_JOBS = Level(9)  # a deduplication entry can hold a name until its job has ended
OLD_PASSWORDS = Level(9)  # a user can keep its old password during a rotation

# Level 10, release 0.10.0

# Level 11, release 0.11.0
EXPIRING_PASSWORDS = Level(11)  # an old password expires
PROMISED_RESETS = Level(11)  # a reset that has begun in a topic is completed although that is frozen
AWAITED_WORKERS = Level(11)  # cleanup commands in a topic of the kind "tasks" are checked against every started group
SEPARATE_CONSUMERS = Level(11)  # a consumer group cannot start both queue workers and subscribers in a partition
FLOW_DECISIONS = Level(11)  # a journal has the failures and cancellations that a function has seen
DECLARATIONS = Level(11)  # a function's declaration replaces its limits and schedule, which record who set them
KEYED_TIMER_NAMES = Level(11)  # the name of a timer applies to one message key
NOTED_ENDINGS = Level(11)  # a trace note can say that a job is continued, has expired or was revoked
BATCH_DIGESTS = Level(11)  # a producer's batch is a duplicate only if a digest of its records agrees too
CHECKED_TOMBSTONES = Level(11)  # compaction keeps a tombstone while another partition holds its key
GATHERED_ENTRIES = Level(11)  # concurrent publishes share a batch, and a command can have several entries
KEY_LIMITS = Level(11)  # a key can have limits of its own
SWEEPING_TICKS = Level(11)  # a tick can free expired deduplication IDs

# Level 12, release 0.12.0
KEYED_IDS = Level(12)  # a deduplication ID applies to one message key
SUBMITTERS = Level(12)  # a job's name and its deduplication ID record who has submitted it
CURSOR_PAGES = Level(12)  # a cursor may have pages, which hold any number of failing keys
RESULT_TYPES = Level(12)  # a function's declaration has the type of its result

# The peer protocol version of the first release of each level. From level 2, each level adds one version.
PEER_VERSIONS = {FIRST: 1} | {Level(level): level + 2 for level in range(2, NEWEST + 1)}


def of_peer(version: int) -> Level:
    """Return the highest level known both here and to a peer that speaks protocol versions up to ``version``."""
    return max(level for level, needed in PEER_VERSIONS.items() if needed <= version)


def not_active(feature: str, needed: Level) -> CorgiError:
    """Return the error for a feature above the cluster's level. Its message has the remedy, as hints are not sent."""
    return CorgiError(
        "unsupported-version",
        f"feature level {needed} is required for {feature}; once all nodes are upgraded, activate it with: "
        "corgi cluster level --raise",
    )


def not_served() -> CorgiError:
    """Return the error of a node that waits for SERVED. Clients retry it."""
    return CorgiError(
        "unsettled",
        f"the cluster serves from feature level {SERVED} on, which this node has not seen yet. It rises when all "
        "members are connected: start them, or name a lost one with: corgi cluster level --raise --gone NODE",
    )


def outdated_cluster(level: int) -> CorgiError:
    """Return a client's error for nodes of the previous release that still serve below SERVED."""
    return CorgiError(
        "unsupported-version",
        f"the cluster is at feature level {level}, but this client needs level {SERVED}; "
        "upgrade all nodes, and then activate it with: corgi cluster level --raise",
    )


def remembered_ms(level: Level) -> int:
    """Return how long the state recognises a repeated request, after its timer or deduplication window has ended."""
    return REMEMBERED_MS if level >= LONGER_HISTORY else LEVEL_3_REMEMBERED_MS
