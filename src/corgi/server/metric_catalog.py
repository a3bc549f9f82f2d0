"""The description of every Prometheus metric, for HELP lines and the manual.

Names are those of ``Sample``: without the prefix ``corgi_``, and without the suffix ``_total`` of counters.
"""

from typing import NamedTuple


class MetricInfo(NamedTuple):
    """A metric's description, label names and type."""

    help: str
    labels: tuple[str, ...] = ()
    counter: bool = False


_GROUP, _PEER, _LISTENER, _QUANTILE = ("group",), ("peer",), ("listener",), ("quantile",)
_CONSUMER = ("group", "topic")

SECTIONS: dict[str, dict[str, MetricInfo]] = {
    "Node": {
        "voting": MetricInfo("1 if the node votes."),
        "loop_turns": MetricInfo("Event loop iterations.", counter=True),
        "loop_lag_seconds": MetricInfo("How late the event loop's timers fire."),
        "loop_lag_max_seconds": MetricInfo("The highest event loop lag."),
        "loop_late_ratio": MetricInfo("The share of the last 15 s in which the event loop was late: CPU is short."),
        "impairments": MetricInfo("Faults of this node or of its links, by the code of their finding.", ("cause",)),
        "rest_seconds": MetricInfo("The time until a node that was impaired may get its leadership back."),
        "replica_lag_bytes": MetricInfo("The size of the chosen values that this node lacks."),
        "replica_lag_seconds": MetricInfo("The time that this node needs for them, at the current rate."),
        "link_waiting_bytes": MetricInfo("What flow control holds back, because links to other nodes are full."),
        "output_blocked": MetricInfo("1 if nothing reads the node's log output."),
        "output_lines_dropped": MetricInfo("Log lines that were dropped for that reason.", counter=True),
        "events": MetricInfo(
            "Internal events by name, such as takeovers, requests, deliveries and compaction passes.", ("name",), True
        ),
        "internal_errors": MetricInfo(
            "Unexpected exceptions, by what they stopped: request, topic, service or group.", ("scope",), True
        ),
        "set_aside": MetricInfo(
            "Stopped Paxos groups, and the requests, services and work on topics that have failed recently.", ("scope",)
        ),
        "limit_used_ratio": MetricInfo(
            "The highest use of each limit that fills up, in the Paxos groups that this node leads.", ("limit",)
        ),
        "peer_connected": MetricInfo("1 if the peer is connected.", _PEER),
        "peer_silent_seconds": MetricInfo("Time since the last message from the peer.", _PEER),
        "peer_clock_offset_seconds": MetricInfo("The offset between the peer's clock and this node's.", _PEER),
        "clock_error_seconds": MetricInfo("How far this node's clock is ahead of the cluster's date."),
        "date_unknown_seconds": MetricInfo("For how long this node has had no date, or 0."),
        "date_unconfirmed_seconds": MetricInfo("The forward step of the date that timers and retention still ignore."),
    },
    "Memory": {
        "memory_resident_bytes": MetricInfo("The resident memory of the node's process, without mapped files."),
        "memory_use_bytes": MetricInfo("An estimate of the resident memory by use.", ("use",)),
        "memory_limit_bytes": MetricInfo("The memory limit: the setting, a cgroup's limit or the machine's memory."),
        "memory_used_bytes": MetricInfo("The memory of all processes that share that limit, without the page cache."),
        "memory_low": MetricInfo("1 if the node is near its memory limit."),
        "memory_full": MetricInfo("1 if new data is refused because of this node's memory."),
    },
    "Clients": {
        "client_connections": MetricInfo("Open connections of native clients."),
        "clients_max": MetricInfo("The connection limit for native and Kafka clients together."),
        "client_output_bytes": MetricInfo("Output buffered for native clients."),
        "client_connections_refused": MetricInfo("Native connections that were refused.", counter=True),
        "client_connections_cut_off": MetricInfo("Native connections closed for reading too slowly.", counter=True),
        "kafka_connections": MetricInfo("Open connections of Kafka clients.", _LISTENER),
        "kafka_output_bytes": MetricInfo("Output buffered for Kafka clients.", _LISTENER),
        "kafka_connections_accepted": MetricInfo("Kafka connections that were accepted.", _LISTENER, True),
        "kafka_connections_refused": MetricInfo("Kafka connections that were refused.", _LISTENER, True),
        "kafka_connections_cut_off": MetricInfo("Kafka connections closed for reading too slowly.", _LISTENER, True),
        "fetch_sessions": MetricInfo("Fetch sessions of Kafka consumers, including those of clients without KIP-227."),
        "fetch_session_partitions": MetricInfo("The partitions that these sessions watch."),
    },
    "Consumer groups": {
        "consumer_lag": MetricInfo(
            "Unacknowledged messages, except waiting jobs, in the partitions that this node leads; sum it "
            "over all nodes. Each node reports its first 2,000 pairs of consumer group and partition.",
            _CONSUMER,
        ),
        "consumer_behind_seconds": MetricInfo("The age of the oldest of those messages.", _CONSUMER),
    },
    "Topic sizes": {
        "topic_disk_bytes": MetricInfo(
            "The bytes of a topic on this node's disk. The 1,000 largest topics are named, and the others are summed "
            "under an empty name.",
            ("topic",),
        ),
        "topic_object_bytes": MetricInfo(
            "The bytes of a topic in the object store, in the partitions that this node leads; sum it over all nodes. "
            "It names 1,000 topics too.",
            ("topic",),
        ),
    },
    "Topic limits": {
        "topic_used_bytes": MetricInfo(
            "The size of a topic that has `max_bytes`, as its limit counts it. Each node reports the whole topic.",
            ("topic",),
        ),
        "topic_max_bytes": MetricInfo("The topic's `max_bytes`.", ("topic",)),
    },
    "Jobs": {
        "jobs": MetricInfo(
            "Jobs that are ready, running, retrying, waiting, delayed or dead, in the partitions that this node leads; "
            "sum it over all nodes. The group is empty for a topic with queues that has no consumer group yet.",
            (*_CONSUMER, "state"),
        ),
        "jobs_oldest_seconds": MetricInfo("The age of the oldest ready, running or retrying job, or 0.", _CONSUMER),
        "jobs_failing_seconds": MetricInfo("The age of the oldest retrying job, or 0.", _CONSUMER),
        "jobs_workers": MetricInfo(
            "The most workers that are attached to one partition that this node leads.", _CONSUMER
        ),
        "jobs_paused": MetricInfo("1 if the consumer group is paused, and absent otherwise.", _CONSUMER),
        "jobs_redrive_topic": MetricInfo(
            "1 if the topic is the dead-letter queue of another topic, and absent otherwise.", _CONSUMER
        ),
        "jobs_unreported_queues": MetricInfo(
            "Pairs of topic and consumer group that have jobs but no metrics. "
            "A node reports 10,000 pairs with jobs, and 1,000 without."
        ),
    },
    "Backups": {
        "backup_exports": MetricInfo("Snapshots of Paxos groups that this node keeps for running backups."),
        "backup_pause_max_seconds": MetricInfo("The longest time for which a backup has paused writes on this node."),
        "restore_paused_groups": MetricInfo("Paxos groups whose retention and timers are paused after a restore."),
    },
    "Paxos groups": {
        "group_leading": MetricInfo("1 if this node leads the Paxos group.", _GROUP),
        "group_available": MetricInfo(
            "1 if this node leads the Paxos group and reaches a majority. Absent for unused memory groups.", _GROUP
        ),
        "group_chosen_slot": MetricInfo("The slot up to which the Paxos group's log is chosen.", _GROUP),
        "group_open_slots": MetricInfo("Slots that are proposed but not yet chosen.", _GROUP),
        "group_pending_commands": MetricInfo("Commands from this node that await their outcome.", _GROUP),
        "group_leadership_changes": MetricInfo("Leader changes that this node has seen.", _GROUP, True),
        "group_live_bytes": MetricInfo("The Paxos group's live data on this node.", _GROUP),
        "groups_throttled": MetricInfo(
            "Paxos groups for which this node throttles publishing, because writes are slow."
        ),
        "groups_held": MetricInfo("Paxos groups with a replica on this node."),
        "groups_coming": MetricInfo("Paxos groups that are moving to this node."),
        "groups_ordinary": MetricInfo("Paxos groups that store ordinary topics; see corgi cluster groups."),
        "nodes_idle": MetricInfo("Nodes in excess of both the durable Paxos groups and the replication factor."),
        "groups_further": MetricInfo("Paxos groups created after bootstrap."),
        "groups_under_replicated": MetricInfo(
            "Paxos groups led by this node that have too few reachable replicas; sum it over all nodes."
        ),
        "values_moving": MetricInfo("Values still to be copied for Paxos groups that are moving to this node."),
        "moves_paused": MetricInfo("1 while replica moves are paused."),
    },
    "Storage": {
        "log_writes": MetricInfo("Writes to the write-ahead log.", counter=True),
        "log_bytes": MetricInfo("Bytes written to the log.", counter=True),
        "log_syncs": MetricInfo("Syncs of the log.", counter=True),
        "log_pending_bytes": MetricInfo("Bytes waiting to be written."),
        "log_full": MetricInfo("1 if the disk is full."),
        "disk_available_bytes": MetricInfo("About how many more bytes the log can store until the disk is full."),
        "disk_full_in_seconds": MetricInfo("The time until the disk is full at the present rate, up to 30 days."),
        "log_unsynced_seconds": MetricInfo("The age of the oldest write that is not yet synced."),
        "log_sync_seconds": MetricInfo("The time to write and sync a batch, over the last 1,024.", _QUANTILE),
        "log_sync_lasting_seconds": MetricInfo("The lowest mean time of a sync in the last five seconds with syncs."),
        "log_release_seconds": MetricInfo("The time from a finished sync until its records are released.", _QUANTILE),
        "log_segments": MetricInfo("Log segments on disk."),
        "log_bytes_held": MetricInfo("Disk space used by the log."),
        "log_live_bytes": MetricInfo("The part of the log that is still needed."),
        "chunk_backlog": MetricInfo("Batches in the Paxos groups led here that may still be merged into chunks."),
        "tiered_local_bytes": MetricInfo("The bytes on disk of the partitions led here that use object storage."),
        "tiered_remote_bytes": MetricInfo("The bytes in object storage of the partitions led here."),
        "upload_lag_bytes": MetricInfo("The bytes past their local retention that are not yet in object storage."),
        "upload_lag_seconds": MetricInfo("How long the most overdue partition led here has been behind with uploads."),
        "object_store_failing": MetricInfo("1 if this node cannot use the object store as its topics require."),
        "object_store_displaced": MetricInfo("Paxos groups led here whose store another copy of the cluster owns."),
        "object_store_moving": MetricInfo("Paxos groups led here whose objects have yet to move to a new location."),
        "object_moves_failing": MetricInfo("Those of them whose latest attempt has failed."),
        "objects_lost": MetricInfo("Missing or damaged objects of the Paxos groups led here, for which readers wait."),
        "objects_declared_lost": MetricInfo("Objects of the Paxos groups led here that an operator has declared lost."),
        "objects_awaited": MetricInfo("Objects that readers wait for."),
        "objects_to_delete": MetricInfo("Objects that wait for their deletion."),
        "object_cache_bytes": MetricInfo("The size of the downloaded objects in memory."),
        "snapshot_bytes_held": MetricInfo("The size of the latest snapshots of all Paxos groups."),
        "snapshot_age_max_seconds": MetricInfo("The age of the oldest of those snapshots."),
        "values_to_come": MetricInfo("Values still to be fetched after installing a peer's snapshot."),
        "values_missing": MetricInfo("Chosen values that are corrupt here and are being fetched from peers."),
        "values_lost": MetricInfo("Missing values that no node can read."),
        "scrub_segment": MetricInfo("The segment being scrubbed, or 0 between passes."),
        "scrub_pass_age_seconds": MetricInfo("Time since the last scrub pass ended, or -1 before the first."),
        "spool_messages": MetricInfo("Messages spooled on this node until a majority is available."),
        "spool_bytes": MetricInfo("The size of the spooled messages."),
        "spool_full": MetricInfo("1 if the spool has refused messages in the last 5 seconds."),
    },
    "Queues": {
        "queue_workers": MetricInfo("Workers and readers attached to the partitions that this node leads."),
        "queue_polls": MetricInfo("SQS receives that are waiting at the partitions that this node leads."),
        "queues_ready": MetricInfo("Queues that are waiting for a worker."),
        "queue_retries_waiting": MetricInfo("Messages in the retry tables of the consumer groups in use."),
        "queue_retry_tables_full": MetricInfo("Retry tables that are full, so that further attempts are not counted."),
        "queues_in_memory": MetricInfo("Queues whose recent messages are cached for their readers."),
        "queue_memory_bytes": MetricInfo("The size of that cache."),
        "queue_files": MetricInfo("Long queues that have been copied to a queue file."),
        "queue_file_bytes": MetricInfo("The size of the queue files."),
        "dedup_ids": MetricInfo("Remembered deduplication IDs, in the Paxos groups that this node hosts."),
        "schedules": MetricInfo("Recurring schedules, in the Paxos groups that this node hosts."),
        "frozen_topics": MetricInfo("Topics that a promotion in another cluster has frozen, or is draining."),
        "key_lookups_pending": MetricInfo("Reads by key that are in progress or waiting for a message."),
        "key_index_runs": MetricInfo("Files of the key index."),
        "key_index_bytes": MetricInfo("The size of the key index on disk."),
        "key_index_lag": MetricInfo("Offsets that the key index does not cover yet."),
    },
    "Identity providers": {
        "identity_providers_failing": MetricInfo("Identity providers whose keys the node could not fetch last time."),
    },
    "TLS": {
        "tls_certificate_valid_seconds": MetricInfo("Time until the node's certificate or its CA expires."),
        "tls_files_rejected": MetricInfo(
            "1 if the changed certificate files are invalid, so the old ones stay in use."
        ),
        "tls_handshakes": MetricInfo("Completed handshakes of incoming connections.", counter=True),
        "tls_handshake_failures": MetricInfo("Incoming connections that failed or timed out in TLS.", counter=True),
        "tls_handshakes_pending": MetricInfo("Incoming connections whose handshake has not ended."),
    },
    "Memory topics": {
        "memory_groups": MetricInfo("Paxos groups for topics with durability memory. Absent if there are none."),
        "memory_groups_in_doubt": MetricInfo("Memory groups that are recovering from a power loss."),
        "memory_groups_undecided": MetricInfo("Memory groups that this node cannot lead because of a corrupt vote."),
        "memory_topics": MetricInfo("Topics with durability memory."),
        "memory_log_bytes_held": MetricInfo("Log space that cannot be freed because a memory group lost data here."),
    },
}

METRICS = {name: info for section in SECTIONS.values() for name, info in section.items()}
