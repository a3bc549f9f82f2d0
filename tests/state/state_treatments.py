"""What a backup, a standby, a promotion and a deletion do with each field of replicated state (ADR 88).

Before you add a row, check each of its four statements against the code, and test those that are new.
"""

from typing import NamedTuple

from corgi.core.state.consumers.cursors import Cursor
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settled_sets import SettledSets


class StateTreatment(NamedTuple):
    """``backup`` includes the restore. ``deletion`` is that of a topic, unless it says otherwise."""

    backup: str
    standby: str
    promotion: str
    deletion: str


LOCAL = StateTreatment("not stored", "not copied", "nothing", "nothing")
DERIVED = StateTreatment("rebuilt", "rebuilt from the copy", "follows the settings", "removed with the partition")
OF_CLUSTER = StateTreatment("restored", "has its own", "nothing", "nothing")
OF_NODES = OF_CLUSTER._replace(backup="replaced for the new nodes")
COPIED = StateTreatment("restored", "copied", "copied once more", "removed with the partition")
NOT_COPIED = StateTreatment("restored", "has its own", "nothing", "removed with the partition")
PROGRESS = COPIED._replace(
    promotion="copied once more; a forced one takes back early progress",
    deletion="removed with the partition or the consumer group",
)
GROUP_NOT_COPIED = NOT_COPIED._replace(deletion=PROGRESS.deletion)

STATE_TREATMENTS: dict[type, dict[str, StateTreatment]] = {
    Machine: {
        **dict.fromkeys(("group", "groups", "applied", "level", "digest", "closed_version"), OF_CLUSTER),
        **dict.fromkeys(("log_time_ms", "log_time_was_ms", "elapsed_ms", "timed_writer", "date_shift_ms"), OF_CLUSTER),
        **dict.fromkeys(("timeline", "retry_horizon", "dedup_until_ms", "producers_expired_below"), OF_CLUSTER),
        **dict.fromkeys(("producer_names", "transaction_records"), OF_CLUSTER),
        **dict.fromkeys(("leader_node", "leader_ballot", "replica_set", "nodes", "windows", "store"), OF_NODES),
        **dict.fromkeys(("open_partitions", "append_time_topics", "tiered_topics"), DERIVED),
        **dict.fromkeys(("_moved", "_opened", "_topic_changes", "_undo", "_views", "before_change", "dropped"), LOCAL),
        **dict.fromkeys(("eventful", "stored", "was_change", "work"), LOCAL),
        "epoch": OF_CLUSTER._replace(backup="raised, to fence old clients"),
        "backups": OF_CLUSTER._replace(backup="restored, with retention and timers paused"),
        "objects": OF_CLUSTER._replace(backup="refers to the copies in the new cluster's store"),
        "topics": StateTreatment("restored", "the selected ones are copied", "opens them", "removed"),
        "directory": StateTreatment("restored", "users are copied with --users", "waits for the users", "nothing"),
        "partitions": COPIED,
        "cursors": PROGRESS._replace(backup="restored, without the coordinators' terms"),
        "settled": PROGRESS,
        "timers": StateTreatment("restored, and paused", "copied; none fires", "lets them fire", "they can then end"),
        "schedules": COPIED._replace(standby="copied; none fires", promotion="lets them fire"),
        "dedup_ids": COPIED._replace(deletion="they expire with their windows, and unique names are swept"),
        "consumer_groups": OF_CLUSTER._replace(
            backup="restored without members; an open reset is then completed",
            deletion="removed with the consumer group",
        ),
        "transactions": NOT_COPIED._replace(promotion="a planned one waits for the source's"),
        "queue_transactions": NOT_COPIED._replace(standby="offsets without a copied job are void"),
    },
    PartitionLog: {
        **dict.fromkeys(("start", "end", "count", "config", "epoch"), COPIED),
        **dict.fromkeys(("_blocks", "_tail", "_starts", "_tail_start", "_sealed_bytes"), COPIED),
        **dict.fromkeys(("_epochs", "_epoch_starts"), COPIED),
        **dict.fromkeys(("topic", "partition", "version", "open", "why_ended", "cleaned"), NOT_COPIED),
        **dict.fromkeys(("producers", "transactions", "remote_bytes", "remote_end"), NOT_COPIED),
        **dict.fromkeys(("settings", "batch_bytes_max", "frozen", "filters", "delivers"), DERIVED),
        **dict.fromkeys(("moved", "time_bounds"), LOCAL),
        "mirror": NOT_COPIED._replace(standby="records the mirror's progress", promotion="removed"),
        "promoted_at": NOT_COPIED._replace(promotion="set"),
    },
    SettledSets: {
        "by_partition": PROGRESS,
        "endings": COPIED._replace(standby="copied while the results_group has a settled set"),
        "changed": LOCAL,
    },
    Settled: {
        **dict.fromkeys(("floor", "pieces"), PROGRESS),
        **dict.fromkeys(("tries", "controls", "examined", "unstarted"), COPIED._replace(deletion=PROGRESS.deletion)),
        **dict.fromkeys(("workers", "resets", "cancelled", "created_ms", "partitions"), GROUP_NOT_COPIED),
        **dict.fromkeys(("reset_number", "declared"), GROUP_NOT_COPIED),
    },
    Cursor: {
        **dict.fromkeys(("offset", "ranges", "metadata"), PROGRESS),
        **dict.fromkeys(("version", "log_time_ms", "leader_epoch"), GROUP_NOT_COPIED),
        **dict.fromkeys(("owner_epoch", "member"), GROUP_NOT_COPIED._replace(backup="the member is removed")),
    },
}
