"""Client options and their defaults."""

import re
from dataclasses import dataclass, field

from corgi.base.batches.compression import CODECS
from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_MAX, KIB, MIB, PRODUCER_WINDOW, VALUE_BYTES_MAX

ACKS: dict[str, int] = {"none": 0, "leader": 1, "quorum": 2}
QUORUM = ACKS["quorum"]
LIMIT_WAIT_S = 5.0  # how long a consumer retries at a member or subscription limit, in case another is just leaving
BATCH_BYTES = 256 * KIB
BUFFER_BYTES = 32 * MIB
BUFFER_BYTES_MIN = 256 * KIB  # unless batches are smaller; a batch never exceeds the buffer
PREFETCH_BYTES = 16 * MIB
PREFETCH_BYTES_MAX = 1024 * MIB  # the most credit that a node accepts
_CLUSTER = re.compile(r"[0-9a-f]{32}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """Immutable client settings. Sizes are in bytes and times in seconds."""

    compression: str = "none"
    batch_bytes: int = BATCH_BYTES  # large enough to amortise the per-batch cost
    request_bytes: int = VALUE_BYTES_MAX // 2  # per produce request; two of them fill one Paxos value
    buffer_bytes: int = BUFFER_BYTES  # unacknowledged data; beyond it, publishing waits or fails
    link_bytes: int = 4 * MIB  # unsent data per socket; more stays in the batch queues
    requests_in_flight: int = 2  # per Paxos group: more hides latency, fewer gives larger batches
    batches_in_flight: int = PRODUCER_WINDOW  # per partition: the brokers' deduplication window
    publish_timeout_s: float = 30.0  # from publish to the final result, including retries
    request_timeout_s: float = 10.0  # the same for admin and metadata requests
    connect_timeout_s: float = 10.0
    patient: bool = True  # False: fail as soon as every address is unreachable
    retry_min_s: float = 0.005  # initial backoff; doubles on each retry
    retry_max_s: float = 0.500
    redial_min_s: float = 0.050
    redial_max_s: float = 1.0
    hedge_s: float = 0.250  # minimum wait before an unusually slow produce request is also sent to another node
    ping_s: float = 1.0  # idle time before a connection is pinged
    silence_s: float = 4.0  # idle time before a connection is closed
    prefetch_bytes: int = PREFETCH_BYTES  # per subscription, shared by all its partitions
    software: str = "corgi-python"
    cluster: str = ""  # expected cluster id, 32 hex digits; empty accepts any
    user: str = ""  # with ``password``; the three credentials are empty if unset
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        """Validate the options. Raises CorgiError "invalid-argument"."""
        for name in ("batch_bytes", "buffer_bytes", "prefetch_bytes", "batches_in_flight", "requests_in_flight"):
            if type(getattr(self, name)) is not int:
                raise CorgiError("invalid-argument", f"{name} must be an integer, not {getattr(self, name)!r}")
        cluster: object = self.cluster
        compression: object = self.compression
        if not isinstance(cluster, str) or (cluster and not _CLUSTER.fullmatch(cluster)):
            raise CorgiError("invalid-argument", f"cluster must be an id of 32 hex digits, not {self.cluster!r}")
        if not isinstance(compression, str) or compression not in CODECS:
            raise CorgiError(
                "invalid-argument", f"compression must be one of {', '.join(CODECS)}, not {self.compression!r}"
            )
        if not KIB <= self.batch_bytes <= BATCH_BYTES_MAX:
            raise CorgiError("invalid-argument", f"batch_bytes must be between {KIB} and {BATCH_BYTES_MAX}")
        if not 1 <= self.batches_in_flight <= PRODUCER_WINDOW:
            raise CorgiError("invalid-argument", f"batches_in_flight must be between 1 and {PRODUCER_WINDOW}")
        if self.requests_in_flight < 1:
            raise CorgiError("invalid-argument", "requests_in_flight must be at least 1")
        if self.buffer_bytes < min(self.batch_bytes, BUFFER_BYTES_MIN):
            raise CorgiError("invalid-argument", "buffer_bytes must hold at least one batch")
        if not KIB <= self.prefetch_bytes <= PREFETCH_BYTES_MAX:
            raise CorgiError("invalid-argument", f"prefetch_bytes must be between {KIB} and {PREFETCH_BYTES_MAX}")
        for name in ("publish_timeout_s", "request_timeout_s", "connect_timeout_s", "hedge_s", "ping_s"):
            if not 0 < getattr(self, name) <= 86_400:
                raise CorgiError("invalid-argument", f"{name} must be more than 0 and at most a day")
