"""The ``corgi`` command for a node that counts its objects when it receives ``COUNT``.

A forked child does the counting, so the node's own memory stays as it is. The child appends one line of JSON to a file
beside the node's configuration.

With the variable ``SMALL_TABLES``, the node also shrinks the caches and tables whose limits are not settings. Under a
light load, the real limits take days to reach, and until then such a table looks like a leak.
"""

import asyncio
import ctypes
import gc
import json
import os
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any

from corgi.__main__ import main
from corgi.base.limits import KIB, MIB
from corgi.broker.options import NodeOptions
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.limits import shrunk
from corgi.server import assemble

COUNT = signal.SIGRTMIN
SUFFIX = ".objects.jsonl"
LISTED_BYTES_MIN = 2_000
SMALL_TABLES = "SMALL_TABLES"
PRODUCER_IDLE_S = 180.0
TRACE_BYTES = 64 * KIB  # less than the setting allows
LIMITS = {
    ("core.delivery.limits", "COLD_CACHE_BYTES"): MIB,
    ("core.delivery.limits", "COLD_CACHE_VALUES"): 2_048,
    ("broker.service.boundaries", "CACHE_BYTES"): MIB // 2,
    ("broker.queues.storage.queue_files", "CACHE_BYTES"): MIB,
    ("broker.queues.led_partitions", "OPENED_BYTES"): 64 * KIB,
    ("broker.queues.led_partitions", "MEMORY_BYTES"): 64 * KIB,
    ("broker.queues.flows.journals", "CACHED_HEADS"): 256,
    ("broker.key_index.memtable", "MEMTABLE_POSTINGS"): 2_048,
    ("broker.trace.index", "POSTINGS_MAX"): 10_000,
    ("broker.topics.retention", "SYSTEM_BYTES"): 16 * KIB,
    ("broker.topics.compaction", "TIMERS_BYTES_MIN"): 32 * KIB,
    ("core.state.metadata.catalog", "JOURNAL_MAX"): 64,
    ("core.state.queues.ending_ranges", "ENTRIES_MAX"): 2_048,
    ("core.state.metadata.producer_names", "NAMES_MAX"): 300,
    ("core.state.metadata.topics", "DELETED_NAMES_MAX"): 30,
}


class _MallocInfo(ctypes.Structure):
    """See mallinfo2(3)."""

    _NAMES = ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    _fields_ = [(name, ctypes.c_size_t) for name in _NAMES]


def bytes_by_owner(roots: Iterable[object]) -> Counter[str]:
    """Return the bytes that these objects reach, by the nearest ``Class.attribute`` or module, or else by type."""
    sizes: Counter[str] = Counter()
    waiting = deque((root, "") for root in roots)
    seen = {id(root) for root, _ in waiting}
    while waiting:
        current, owner = waiting.popleft()
        sizes[owner or f"({type(current).__qualname__})"] += sys.getsizeof(current)
        for referent, name in [*_attributes(current), *[(one, owner) for one in gc.get_referents(current)]]:
            if id(referent) not in seen:
                seen.add(id(referent))
                waiting.append((referent, name))
    return sizes


def _attributes(one: object) -> list[tuple[object, str]]:
    """Return the value and the name of each attribute of a module, or of one of Corgi's objects."""
    kind = type(one)
    if isinstance(one, ModuleType):
        return [(vars(one), one.__name__)]
    if isinstance(one, (type, FunctionType, tuple)) or not kind.__module__.startswith("corgi"):
        return []
    slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
    names = [*slots, *getattr(one, "__dict__", ())]
    return [(getattr(one, name, None), f"{kind.__name__}.{name}") for name in names]


def count() -> dict[str, object]:
    """Return the process's live bytes by owner, its unreachable objects by type, and the state of the C heap."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    heap = mallinfo()
    blocks = sys.getallocatedblocks()
    gc.callbacks.clear()
    gc.unfreeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.disable()
    garbage = Counter(type(one).__qualname__ for one in gc.garbage)
    gc.garbage.clear()
    batches = Counter[int]()
    for log in gc.get_objects():
        if isinstance(log, PartitionLog):
            batches[log.topic] += log.count
    frames = [frame for top in sys._current_frames().values() for frame in _stack(top)]
    sizes = bytes_by_owner(
        [sys.modules, *[dict(frame.f_locals) for frame in frames if frame.f_globals is not globals()]]
    )
    return {
        "time": time.time(),
        "python_blocks": blocks,
        "heap_used_bytes": heap.uordblks + heap.hblkhd,
        "heap_free_bytes": heap.fordblks,
        "garbage": dict(garbage.most_common(30)),
        "batches_by_topic": batches,
        "live_bytes": sizes.total(),
        "owners": {owner: size for owner, size in sizes.items() if size >= LISTED_BYTES_MIN},
    }


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _count_soon(*_: object) -> None:
    """Fork from the event loop. The code that the signal has interrupted may hold a lock that a fork needs."""
    asyncio.get_running_loop().call_soon_threadsafe(_count_in_child)


def _count_in_child() -> None:
    """Count in a grandchild, which nobody has to wait for."""
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        if os.fork() == 0:
            os.closerange(3, 65_536)  # its copies would keep the node's connections open
            os.nice(10)
            configuration = Path(sys.argv[sys.argv.index("--config") + 1])
            line = json.dumps(count())
            with configuration.with_suffix(SUFFIX).open("a") as file:
                print(line, file=file)
    except Exception:  # noqa: BLE001 - the child must not return to the event loop
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)


def small_options(**options: Any) -> NodeOptions:
    return NodeOptions(**options | {"producer_idle_s": PRODUCER_IDLE_S, "trace_bytes": TRACE_BYTES})


if __name__ == "__main__":
    signal.signal(COUNT, _count_soon)
    is_small = bool(os.environ.get(SMALL_TABLES))
    if is_small:
        assemble.NodeOptions = small_options
    with shrunk(LIMITS if is_small else {}):
        sys.exit(main())
