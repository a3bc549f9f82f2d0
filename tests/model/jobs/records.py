"""The records of the job model. Times are Unix times in seconds."""

from math import inf
from typing import NamedTuple

import msgspec

TOPIC = "jobs.fifo"  # with this name and that of MAIN, it can be an SQS queue
OUTPUTS = "outputs"  # exactly-once results and callbacks
ELSEWHERE = "mail"  # another topic of the same consumer groups
TASKS = "tasks"  # a topic of that kind, whose cleanup waits for every attached consumer group
MAIN = "sqs"  # the consumer group that decides outcomes
OTHER = "audit"
KEYS = ("a", "b", "c")
ALL = "*"  # in place of a key
HOURLY = 1 / 3_600  # a rate that a key does not recover from while the model waits
ATTEMPTS = 3
DEFAULT_ATTEMPTS = 36
HANDLER_TIMEOUT_S = 0.2
POLLER = -1  # the holder of every timed lease

RESULT_KINDS = ("results", "typed")
CALLBACK_KINDS = (*RESULT_KINDS, "exactly_once", "batches")  # in the results group, these publish batches' callbacks
COROUTINE_KINDS = ("run", "pattern", "exactly_once", *RESULT_KINDS)  # a cancellation interrupts their handlers
TIMED_KINDS = (*COROUTINE_KINDS, "threads")  # these can have a ``handler_timeout``
RECEIVER_KINDS = ("receiver", "reserver")


class Seen(NamedTuple):
    """A message as a client sees it. The value is None if the message was deleted while it was running."""

    id: str
    value: int | None
    key: str | None
    priority: int

    @classmethod
    def of(cls, message):
        value = None if message.value is None else int(message.value)
        key = None if message.key is None else message.key.decode()
        return cls(f"{TOPIC}/{message.partition}@{message.offset}", value, key, message.priority)


class View(msgspec.Struct):
    """A job as one consumer group sees it."""

    available_at: float = 0.0  # it was not delivered before this time
    settled: bool = False
    may_end: str = ""  # an ending that the manual allows now, but does not demand
    attempts: int = 0  # that have failed
    postponed: bool = False
    not_before: float = 0.0
    holder: int = 0  # the worker that runs it, also after a cancellation or a purge
    lease_ends: float = inf
    cancelled: bool = False  # while it has a holder
    has_no_receipt: bool = False  # because its poll was in doubt
    revoked: bool = False  # by a reset, of which its holder has not heard yet
    times_out_at: float = inf  # under ``handler_timeout``
    examined: bool = False  # by a filter
    reopened: bool = False
    suspect: bool = False  # a worker that may have had it has died
    crashes: int = 0  # the workers that have died while they ran it
    listed_as_retrying: bool = False  # in the latest listing, which reveals whether that worker did have it
    overtaken_by: dict[int, int] = {}  # how often each other job has started in this step, while this one had no turn

    @property
    def may_be_isolated(self):
        """Whether it may be kept apart from all other jobs of its worker."""
        return self.suspect and self.crashes >= 2

    @property
    def may_run_alone(self):
        """Whether it may be kept apart from other suspects. Failures are no reason, before the last attempt."""
        return self.may_be_isolated or (self.suspect and self.attempts + 1 >= ATTEMPTS)


class Job(msgspec.Struct):
    number: int
    value: int  # its own number, or that of the job or schedule of which it is a copy
    key: str | None
    kind: str = "x"  # its header for filters, and its task name
    priority: int = 0
    id: str = ""  # known once a client has seen it
    timer_id: str = ""
    timer_name: str = ""
    holds_name: bool = False  # the model uses one unique name
    due: float = inf
    expires: float = inf
    stored_at: float = 0.0  # the earliest time from which its age may count
    stored_by: float = 0.0  # the latest
    uncommitted: bool = False
    deleted: bool = False
    retried_for: str = ""  # the consumer group whose filter this copy passes
    continued_by: int = 0  # the copy that has taken over its caller
    views: dict[str, View] = {}

    @property
    def partition(self):
        return self.id.partition("@")[0]


class Caller(msgspec.Struct):
    """The submitter of a job."""

    endings: list[str] = []  # several if an operator has run the job again
    ended_in_step: float = 0.0  # the beginning of the step with the last ending
    gives_up_at: float = inf
    is_request: bool = False
    has_only_id: bool = False  # and not the handle that a submit returns
    has_no_handle: bool = False  # because the submit was in doubt
    progress: int | None = None


class Worker(msgspec.Struct):
    group: str
    kind: str
    slots: int
    since: float
    key: str | None = None  # of a reader
    has_timeout: bool = False
    is_cut_off: bool = False


class Delivery(NamedTuple):
    key: str | None
    not_before: float


class Group(msgspec.Struct):
    exists: bool = False
    is_in_all_partitions: bool = False  # a poll or a call for one key creates it only in some
    absent_until: float = 0.0  # a new leader waits this long for a worker that died during the change
    paused: set[str] = set()
    filter: str = ""
    awaits_next_filter: bool = False  # a racing call may replace the filter before it has examined anything
    letters: list[int] = []
    rejected_at: dict[str | None, float] = {}  # by key, when its latest dead letter began to be stored
    key_concurrency: int = 1
    has_given_up_order: bool = False  # at some time; a job that was delivered then outlasts its lease
    concurrency: int | None = None
    key_rate: float | None = None  # per second
    spent: set[str] = set()  # the keys that may have used their rate, or ALL
    rate: int | None = None
    has_served_lower_priority: bool = False  # in its previous poll
    rates_since: float = 0.0
    deliveries: list[Delivery] = []  # since then
    own_limits: dict[tuple[str, str], float] = {}  # by key and limit

    @property
    def has_key_rates(self):
        return bool(self.key_rate) or any(limit == "key_rate" for _, limit in self.own_limits)

    def limit_of(self, key, limit):
        """Return a key's own limit, or else the general one."""
        return self.own_limits.get((key, limit), getattr(self, limit))


class Batch(msgspec.Struct):
    jobs: list[int]
    has_ended: bool = False  # all its jobs were settled at some time
    succeeded: list[int] = []  # the jobs that had a result by then


class Schedule(msgspec.Struct):
    value: int
    key: str
    due: float


def rate_text(per_second):
    return "1/h" if per_second == HOURLY else per_second and f"{per_second:g}/s"
