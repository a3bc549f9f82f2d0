"""Every bound of the system with its reason. Sizes in bytes, times in seconds unless the name says otherwise."""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB

FRAME_BYTES_MAX = 64 * MIB  # a frame of the native protocol, header and payload
HEADER_BYTES_MAX = 1 * MIB  # the msgpack header of a request: decoded, it may cost thirty times that
HELLO_BYTES_MAX = 4 * KIB  # the first frame of a connection: before it, a peer may cost next to nothing
BATCH_BYTES_MAX = 8 * MIB  # one record batch; a topic's max_batch_bytes may be smaller
BATCH_BYTES_DEFAULT = 1 * MIB  # a topic's max_batch_bytes when nobody chose one
VALUE_COMMANDS_MAX = 512  # so that applying one value does not hold the loop
APPLY_PER_TURN = 500  # commands, or partitions of one command, after which other values wait for the next turn
APPLY_WAITING_BYTES = 8 * MIB  # of values that wait for that; beyond it they are applied at once
VALUE_BYTES_MAX = 1 * MIB  # merging stops here; a single larger command makes a value of its own
COMMAND_BYTES_MAX = 32 * MIB  # appends of one request that go into one group
PROMISE_CHUNK_BYTES = 4 * MIB  # values in one Promise or Learned message
WINDOW_SLOTS = 8  # slots a leader keeps in flight; more load is merged into the next values …
SLOT_APART_S = 0.001  # … but for one each so often, for votes that have a long way: they wait for nobody
SLOTS_MAX = 64  # in flight, however long that is
FLIGHT_BYTES_MAX = 4 * MIB  # of large values a node has on their way, above which the next one waits
PENDING_BYTES_MAX = 64 * MIB  # commands a node holds for one group before it refuses ("overloaded")
UNWRITTEN_BYTES_MAX = 8 * MIB  # of values fetched from peers that wait for the disk; above, no more are asked for
MOVED_VALUE_BYTES = 8 * KIB  # what each value counts beside its length in the bandwidth of a move: the work for it
TAIL_BYTES_MAX = 24 * MIB  # recent values kept in memory per node, over all groups
KEYS_BYTES_MAX = 64 * MIB  # the newest offset of each key that one pass of compaction remembers
SEGMENT_BYTES = 64 * MIB  # one WAL segment
SPOOL_BYTES = 1024 * MIB  # that a node keeps of messages which it took without a majority
RESTART_WORK_MAX = 200_000  # commands left to the next start before snapshots are taken: two seconds of one core
CLIENT_OUTPUT_LOW = 64 * KIB  # output waiting for a client below which ``client_drained`` tells that pushing may go on
CLIENT_OUTPUT_HIGH = 1 * MIB  # … above which its requests are no longer read, so that it reads its answers first
CLIENT_OUTPUT_MAX = 64 * MIB  # … above which it is cut off: it does not read
CLIENT_PENDING_BYTES = 8 * MIB  # unanswered requests of one client beyond which no more are read
CLIENT_PENDING_REQUESTS = 4096  # … counted, because a small request costs as much as a large one
FILES_KEPT = (
    256  # open files that clients leave: 82 of readers of the log, 64 of links to nodes, newcomers, a few others
)
PEERS_KEPT = 32  # whose links are among them; those of further nodes take the places of clients
NEWCOMERS_MAX = 64  # connections beyond those of clients: another node may be among them
GROUPS_DEFAULT = 8
GROUPS_MAX = 1024
MEMORY_GROUPS_DEFAULT = 2  # each costs a line in every heartbeat
MEMORY_GROUPS_MAX = 64
FOUNDERS_MAX = 9  # of a new cluster, each of which holds every Paxos group at first
NODES_MAX = 200  # each has two connections with each other one
PARTITIONS_MAX = 10_000  # of one topic
TOPIC_NAME_MAX = 249  # characters, as Kafka's
PRODUCER_WINDOW = 5  # remembered batches of an idempotent producer in a partition (KIP-98)
LINK_BYTES_S = 32 * MIB  # of a slow link between nodes: what was sent is on its way for so long
PRODUCER_IDLE_S = 86_400.0  # after which an idempotent producer is forgotten (Kafka's producer.id.expiration.ms)
TRANSACTION_IDLE_S = 7 * PRODUCER_IDLE_S  # … and one of transactions, and its name (transactional.id.expiration.ms)
SUSPICION_S = 0.150  # silence after which a peer is suspected
HEARTBEAT_S = 0.030  # idle beat; under load BUSY_HEARTBEAT_S
BUSY_HEARTBEAT_S = 0.010
ECHO_APART_S = 0.005  # between two heartbeats where somebody waits for an echo
RANK_DELAY_S = 0.008  # takeover delay per rank behind the first successor
RETRANSMIT_S = 0.300  # an Accept without an answer is sent again; links keep order, so this is rare
RETRANSMIT_MAX_S = 2.400  # ... and each time after twice as long, up to this
SLOW_BYTES_S = 4 * MIB  # what is on its way may take as long as a slow disk needs for it, before it is sent again
FORWARD_RETRY_S = 0.250  # a forwarded command without outcome is forwarded again to the same ballot
GOSSIP_BYTES_S = 6_000  # of a node, headers included; pings and their answers may go beyond
SCRUB_BYTES_S = 4 * MIB  # of cold data read to find damage: a disk of 300 GB in a day, hardly felt by others
SCRUB_PAUSE_S = 600.0  # between two passes
RISE_AFTER_S = 86_400.0  # all members run a new release: from then on so long one can go back to the old one
CLOCK_SKEW_MS_MAX = 5_000  # a node further from its peers' median does not lead, nor does its clock count further
CLOCK_STEP_MS = 60_000  # what clocks go ahead at once by more counts only when they have held it for …
CLOCK_HOLD_S = 600.0  # … so long: time services set right within minutes what a machine starts with

assert CLOCK_SKEW_MS_MAX < CLOCK_STEP_MS
assert HELLO_BYTES_MAX <= 64 * KIB
assert WINDOW_SLOTS < SLOTS_MAX
assert VALUE_BYTES_MAX <= COMMAND_BYTES_MAX < FRAME_BYTES_MAX
assert HELLO_BYTES_MAX < HEADER_BYTES_MAX < FRAME_BYTES_MAX
assert CLIENT_OUTPUT_LOW < CLIENT_OUTPUT_HIGH < CLIENT_OUTPUT_MAX
assert BATCH_BYTES_MAX < COMMAND_BYTES_MAX < SEGMENT_BYTES
assert PROMISE_CHUNK_BYTES < FRAME_BYTES_MAX
assert BUSY_HEARTBEAT_S < HEARTBEAT_S < SUSPICION_S / 3
