"""Shrunken capacity limits, so that short runs reach the code that handles a full table or a long backlog.

A run replaces a random subset of the module constants listed here with tiny values, in every module that imported them.
The product must therefore read these constants at call time, and must be correct for any of the listed values.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from random import Random
from types import LazyImportType, ModuleType

SHARE = 0.5  # of the seeds shrink limits
EACH = 0.5  # probability that such a seed shrinks a given limit

# Module below ``corgi`` -> constant -> the values that a seed chooses from.
LIMITS: dict[str, dict[str, tuple[int, ...]]] = {
    "broker.queues.dispatch.turns": {
        "READ_MAX": (1, 3),
        "RUN_AHEAD": (0, 5),
        "RUN_AHEAD_FROM": (1, 3),
        "WIDE_FROM": (2, 4),
    },
    "broker.queues.dispatch.dispatcher": {"RUN_MAX": (1, 3)},
    "broker.queues.dispatch.scanner": {
        "KNOWN_MAX": (1, 3),
        "SCAN_STEP": (3, 20),
        "READY_MIN": (2, 8),
    },
    "broker.queues.outcomes.wake_ups": {"READS_MAX": (1, 2)},
    "broker.queues.dispatch.ready_queues": {"STEP_QUEUES": (1, 5), "UNPACKED_MIN": (0, 3)},
    "broker.queues.dispatch.rounds": {"BUCKET_BITS": (0, 3)},
    "broker.queues.dispatch.queue_state": {"SHARDS": (1, 4)},
    "broker.queues.partition": {"ANNOUNCE_STEP": (2, 10), "MEMORY_FROM_READERS": (1, 2)},
    "broker.queues.led_partitions": {
        "READY_QUEUES_MAX": (2, 10),
        "UNPACKED_QUEUES_MAX": (0, 5),
        "OPENED_BYTES": (100, 2_000),
        "MEMORY_BYTES": (100, 2_000),
    },
    "broker.queues.workers": {"TAKEN_MAX": (1, 3), "FIRST": (1, 2), "OUT_BYTES_MAX": (100, 500)},
    "broker.queues.storage.queue_files": {
        "LONG_MESSAGES": (1, 3),
        "SHORT_MESSAGES": (0, 1),
        "THIN_RATIO": (0, 1),
        "OUTLIER_RATIO": (0, 1),
        "CHUNK_BYTES": (100, 500),
        "FILE_BYTES_MAX": (1_000, 5_000),
    },
    "broker.key_index.memtable": {
        "MEMTABLE_POSTINGS": (4, 16),
        "MEMTABLE_LOG_BYTES": (500, 2_000),
        "SHORT_SEARCH": (0, 2),
        "SORT_AFTER_SCANS": (0, 1),
    },
    "broker.key_index.runs": {"BLOCK_POSTINGS": (1, 4), "TOP_KEYS": (1, 4)},
    "broker.key_index.merging": {"FAN_IN": (2, 3), "STEP_POSTINGS": (2, 16)},
    "broker.key_index.census": {"STEP_POSTINGS": (2, 16), "SCALAR_MAX": (0, 2), "FIND_STEP": (1, 4)},
    "core.state.queues.retry_table": {"PAGE_ENTRIES": (1, 2)},
    "broker.queues.endings": {"SPANS_MAX": (1, 3), "NOTICED_MAX": (1, 3)},
    "broker.queues.settlement.limits": {"DROPPED_MAX": (1, 6), "LETTERS_MAX": (2, 5)},
    "broker.queues.settlement.queue_lengths": {"HELD_MAX": (1, 3)},
    "broker.queues.settlement.dead_letters": {"COMMAND_LETTERS_MAX": (1, 3), "COMMAND_BYTES": (100, 500)},
    # Each of the next four limits the timers of one Paxos round. With smaller values, the workload outruns a slow link.
    "broker.delays.release": {"TIMERS_PER_COMMAND": (4, 6), "READ_AHEAD_TIMERS": (4, 6), "VISITS_PER_TURN": (5, 8)},
    "broker.delays.schedule": {"WINDOW_TIMERS": (5, 8)},
    "broker.delays.batches": {"TOGETHER_BYTES_MAX": (100, 300)},
    "broker.service.steps": {"STEPS_PER_TURN": (1, 2)},
    "broker.topics.compaction_plan": {"TIMERS_BYTES_MIN": (200, 2_000)},
    "broker.topics.compaction": {
        "STEP_BATCHES": (1, 5),
        "TIMERS_CHANGED_MAX": (2, 8),
    },
    "broker.topics.reclaim_pass": {"WASTE_BYTES_MIN": (1, 200), "CHANGES_MAX": (1, 3), "COMMAND_BYTES": (100, 1_000)},
    "broker.queues.shares.acquisition": {"MEMBER_LOCKS_DEFAULT": (1, 3)},
    "broker.trace.index": {
        "SEGMENT_POSTINGS": (4, 32),
        "POSTINGS_MAX": (50, 500),
        "FOLLOW_POSTINGS_MAX": (1, 10),
        "INLINE_POSTINGS_MAX": (1, 10),
    },
    "broker.trace.jobs": {"READ_BATCHES_MAX": (1, 3), "RECORDS_PER_STEP": (1, 5)},
    "core.state.queues.settled": {"TRIES_MAX": (2, 8), "SHORT": (1, 4), "PIECE_BITS": (3, 5)},
    "core.state.snapshots.snapshot": {"PIECE": (1, 4), "SETTLED_PIECES": (1, 2)},
    "client.consume.leases.pending_settlements": {"ENTRIES_MAX": (1, 3)},
    "client.consume.leases.queue_source": {"READER_CREDIT": (1, 3)},
    "client.publish.gathering": {"ALONE_MAX": (0, 1)},
    "broker.queues.steering.joint_cancellation": {"ROUND_MAX": (2, 3)},
    "core.state.packed_table": {"BUCKET_RECORDS": (1, 4), "RUN_BUCKETS": (1, 2)},
    "core.state.delays.timer_history": {"GENERATION_BYTES_MAX": (1, 40)},
    "core.state.delays.timer_snapshot": {"ITEMS_PER_SECTION": (1, 4)},
    "core.state.delays.timers": {"ADDED_MAX": (1, 4)},
}

Chosen = Mapping[tuple[str, str], int]  # (module, constant) -> value

# In every run, because the real value is longer than a run. No simulated listing needs more than a second.
ALWAYS: Chosen = {("broker.paxos_groups.object_stores", "LISTING_S"): 20}


def choose(chance: Random, wanted: bool | None) -> Chosen:
    """Draw the limits of one run. With ``wanted`` None the seed decides whether any are shrunk."""
    if not (chance.random() < SHARE if wanted is None else wanted):
        return {}
    salt = chance.getrandbits(64)
    chosen = {}
    for module, constants in LIMITS.items():
        for name, values in constants.items():
            own = Random(f"{salt}/{module}.{name}")  # adding a limit to the table does not change the others
            if own.random() < EACH:
                chosen[module, name] = own.choice(values)
    if bits := chosen.get(("core.state.queues.settled", "PIECE_BITS")):
        derived = {"PIECE": 1 << bits, "FULL": (1 << (1 << bits)) - 1, "_IN_PIECE": (1 << bits) - 1}
        chosen |= {("core.state.queues.settled", name): value for name, value in derived.items()}
    return chosen


def unknown() -> list[str]:
    """Return the entries of the tables that name no constant. Runs skip them, and a test reports them."""
    listed = [*ALWAYS, *[(module, name) for module in LIMITS for name in LIMITS[module]]]
    return [f"{module}.{name}" for module, name in listed if _value(module, name) is None]


@contextmanager
def shrunk(chosen: Chosen) -> Iterator[None]:
    """Apply the chosen limits inside the block."""
    originals = {limit: value for limit in chosen if (value := _value(*limit)) is not None}
    if chosen:
        _resolve_lazy_imports()
    loaded = _modules() if chosen else []
    patched = [
        (module, name, original, chosen[owner, name])
        for (owner, name), original in originals.items()
        for module in loaded
        if _holds(module, owner, name, original)
    ]
    for module, name, _, small in patched:
        setattr(module, name, small)
    try:
        yield
    finally:
        for module, name, original, _ in patched:
            setattr(module, name, original)
        for module in set(_modules() if chosen else ()) - set(loaded):  # imported during the run, with small values
            for (owner, name), original in originals.items():
                if vars(module).get(name) is chosen[owner, name]:
                    setattr(module, name, original)


def _holds(module: ModuleType, owner: str, name: str, value: int) -> bool:
    """Return whether ``module`` defines the constant or has imported it from ``owner``."""
    return module.__name__ == f"corgi.{owner}" or vars(module).get(name) is value


def _value(module: str, name: str) -> int | None:
    try:
        return getattr(import_module(f"corgi.{module}"), name, None)
    except ModuleNotFoundError:
        return None


def _resolve_lazy_imports() -> None:
    """Load now what a run might load later. A module would otherwise keep what it has derived from a small value."""
    seen: set[ModuleType] = set()
    while modules := [module for module in _modules() if module not in seen]:
        seen.update(modules)
        for module in modules:
            for name in [name for name, value in vars(module).items() if type(value) is LazyImportType]:
                getattr(module, name)


def _modules() -> list[ModuleType]:
    return [module for name, module in sys.modules.items() if name.startswith("corgi.")]
