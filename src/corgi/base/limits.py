"""System-wide limits and timeouts. Sizes are in bytes and times in seconds, unless the name has another unit."""

KIB = 1024
MIB = 1024 * KIB

FRAME_BYTES_MAX = 64 * MIB  # one native protocol frame, header plus payload
HEADER_BYTES_MAX = 1 * MIB  # a request's msgpack header, which may take 30 times its size once decoded
HELLO_BYTES_MAX = 4 * KIB  # the first frame of a connection; keeps unidentified peers cheap
BATCH_BYTES_MAX = 8 * MIB  # the highest max_batch_bytes at every feature level, and that of Corgi's own topics
LARGE_BATCH_BYTES_MAX = 16 * MIB  # the highest max_batch_bytes from feature level 4 on
BATCH_BYTES_DEFAULT = 1 * MIB  # default for a topic's max_batch_bytes
VALUE_COMMANDS_MAX = 512  # keeps the apply of one value from blocking the event loop
APPLY_PER_TURN = 500  # commands, or partitions of one command, applied per event loop iteration
APPLY_DEFERRED_MAX = 32  # values that a follower collects before it applies them
APPLY_WAITING_BYTES = 8 * MIB  # values that wait to be applied; any more are applied immediately
VALUE_BYTES_MAX = 1 * MIB  # merge limit for a value; a larger command gets a value of its own
COMMAND_BYTES_MAX = 32 * MIB  # one request's appends to one Paxos group
PROMISE_CHUNK_BYTES = 4 * MIB  # values in one Promise or Learned message
WINDOW_SLOTS = 8  # slots a leader keeps in flight; further commands are merged into later values
SMALL_BYTES = 4 * KIB  # a smaller value or peer message is exempt from flow control
SMALL_ACCEPT_BYTES = 16 * KIB  # a larger value goes to every follower at once, in a frame of its own
ROUND_BYTES_MAX = 64 * KIB  # Accepts and votes that wait for one peer are sent when they reach this size
HEDGE_S = 0.008  # a spare follower is asked to vote on a value that is not chosen within this time
SLOT_APART_S = 0.001  # with slow round trips, one extra slot may be opened per interval
SLOTS_MAX = 64  # hard limit on slots in flight
FLIGHT_BYTES_MAX = 4 * MIB  # large values in flight per node; above this the next one waits
PENDING_BYTES_MAX = 64 * MIB  # pending commands per node and group; more are rejected as "overloaded"
UNWRITTEN_BYTES_MAX = 8 * MIB  # fetched values waiting for the disk; above this no more are requested
MOVED_VALUE_BYTES = 8 * KIB  # per-value overhead charged to the bandwidth limit of a replica move
TAIL_BYTES_MAX = 24 * MIB  # cache of recent values, per node
KEYS_BYTES_MAX = 64 * MIB  # the key-to-latest-offset map of one compaction pass
SEGMENT_BYTES = 64 * MIB  # one WAL segment
DISK_WARNING_S = 6 * 3600.0  # the status warns about a disk that will be full within this time
SPOOL_BYTES = 1024 * MIB  # messages that a node stores after accepting them without a quorum
RESTART_WORK_MAX = 200_000  # commands to replay at restart (about 2 s of CPU) before a snapshot is taken
CLIENT_OUTPUT_LOW = 64 * KIB  # buffered output below which ``client_drained`` resumes pushing
CLIENT_OUTPUT_HIGH = 1 * MIB  # buffered output above which the client's requests are no longer read
CLIENT_OUTPUT_MAX = 64 * MIB  # buffered output above which the client is disconnected
CLIENT_DRAIN_S = 5.0  # how long a connection that the node closes may wait for the replies to accepted requests
PUBLISH_TICK_MS = 5  # the default of how long a busy producer's small publish may wait for others
CLIENT_PENDING_BYTES = 8 * MIB  # unanswered requests per client above which no more are read
CLIENT_PENDING_REQUESTS = 4096  # the same by count, since small requests have a fixed cost
FILES_KEPT = (
    256  # reserved file descriptors: 82 for log readers, 64 for peer links, plus unidentified connections and others
)
PEERS_KEPT = 32  # peers covered by FILES_KEPT; links to further peers reduce the client limit
CERTIFICATE_WARNING_S = 30 * 86_400  # a certificate's expiry is reported this long in advance
NEWCOMERS_MAX = 64  # connections accepted above the client limit, since they may be peers
GROUPS_DEFAULT = 8
GROUPS_MAX = 1024
MEMORY_GROUPS_DEFAULT = 2  # each adds an entry to every heartbeat
MEMORY_GROUPS_MAX = 64
FOUNDERS_MAX = 9  # nodes that bootstrap a cluster; each initially hosts every Paxos group
NODES_MAX = 200  # each pair of nodes uses two connections
PARTITIONS_MAX = 10_000  # per topic
PRIORITIES_MAX = 16  # of a topic with queues
JOB_KEY_BYTES_MAX = 64 * KIB  # in a topic with queues, whose leader holds the keys of waiting jobs in memory
HEADERS_MAX = 1_000  # that a program gives a message
JOB_HEADERS_MAX = HEADERS_MAX + 100  # that a node accepts in a topic with queues, with those that Corgi adds
TOPIC_NAME_MAX = 249  # characters, as in Kafka
PRODUCER_WINDOW = 5  # batches remembered per idempotent producer and partition (KIP-98)
LINK_BYTES_S = 32 * MIB  # assumed throughput of a slow peer link, for estimating transit time
PRODUCER_IDLE_S = 86_400.0  # expiry of an idle idempotent producer (Kafka's producer.id.expiration.ms)
TRANSACTION_IDLE_S = 7 * PRODUCER_IDLE_S  # the same for transactional ids (transactional.id.expiration.ms)
SUSPICION_S = 0.150  # silence after which a peer is suspected
HEARTBEAT_S = 0.030  # the normal interval
BUSY_SLACK_S = 0.030  # added to the interval, but not to the suspicion time, while Accepts and votes flow
URGENT_HEARTBEAT_S = 0.010  # while writes are waiting and a peer is not answering
IDLE_PAUSE_S = 0.150  # added to the interval, and to the suspicion time, between idle nodes
IDLE_AFTER_S = 0.250  # time without replication traffic before a node is idle
ECHO_APART_S = 0.005  # minimum heartbeat interval while an echo is awaited
RANK_DELAY_S = 0.008  # takeover delay per rank after the first successor
RETRANSMIT_S = 0.300  # initial retransmission timeout of an Accept; rarely reached, since links are reliable
RETRANSMIT_MAX_S = 2.400  # the timeout doubles up to this
SLOW_BYTES_S = 4 * MIB  # extends the timeout by the bytes in flight
FORWARD_RETRY_S = 0.250  # timeout before a forwarded command is resent to the same ballot
GOSSIP_BYTES_S = 6_000  # per node, including headers; pings and acks may exceed it
SCRUB_BYTES_S = 4 * MIB  # scrub read rate: about 300 GB per day, with little effect on other I/O
SCRUB_PAUSE_S = 600.0  # between scrub passes
RISE_AFTER_S = 86_400.0  # downgrade window after all members run a new release
CLOCK_SKEW_MS_MAX = 5_000  # clocks that differ by at most this agree
CLOCK_STEP_MS = 60_000  # a forward clock jump larger than this is not trusted until CLOCK_HOLD_S has passed
CLOCK_HOLD_S = 600.0  # time synchronisation corrects a wrong boot clock within minutes
LEVEL_3_REMEMBERED_MS = 60_000
REMEMBERED_MS = (
    LEVEL_3_REMEMBERED_MS + CLOCK_STEP_MS
)  # how long ended timers, deduplication IDs and prepared messages are known
REPEAT_S = 55.0  # how long a client repeats a request that relies on this

assert CLOCK_SKEW_MS_MAX < CLOCK_STEP_MS
assert REPEAT_S * 1000 + CLOCK_SKEW_MS_MAX <= LEVEL_3_REMEMBERED_MS
assert HELLO_BYTES_MAX <= 64 * KIB
assert WINDOW_SLOTS < SLOTS_MAX
assert VALUE_BYTES_MAX <= COMMAND_BYTES_MAX < FRAME_BYTES_MAX
assert HELLO_BYTES_MAX < HEADER_BYTES_MAX < FRAME_BYTES_MAX
assert CLIENT_OUTPUT_LOW < CLIENT_OUTPUT_HIGH < CLIENT_OUTPUT_MAX
assert BATCH_BYTES_MAX < LARGE_BATCH_BYTES_MAX < COMMAND_BYTES_MAX < SEGMENT_BYTES
assert PROMISE_CHUNK_BYTES < FRAME_BYTES_MAX
assert URGENT_HEARTBEAT_S < HEARTBEAT_S < SUSPICION_S / 3
IDLE_WORKERS_MS = 86_400_000  # a consumer group without workers is reported once a new job has waited this long
