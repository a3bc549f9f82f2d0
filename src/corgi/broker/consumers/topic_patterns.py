"""Regular-expression subscriptions: which topics match a pattern.

Patterns come from clients, so they are matched with RE2. Its time is at most proportional to the size of the compiled
pattern times the length of the name. Both are bounded, and the topics are scanned in steps between event loop
iterations. Each topic is matched once per pattern, however many members use it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator

from corgi.broker.service.host import ServiceHost
from corgi.broker.service.patterns import CompiledPattern, compile_pattern

PATTERNS_MAX = 1_000  # cached per node; the least recently used one is matched again when it is needed
MATCHES_MAX = 20_000  # above the limit of a member's topics, so that exceeding that is noticed
STEP_COST = 100_000  # instructions times characters in one step: at most about 1 ms

_CALL_COST = 500  # the fixed cost of matching one name, in the same unit
_SKIP_COST = 30


class _Scan:
    """The state of one pattern. Topic ids only grow, so ``newest_id`` separates scanned topics from new ones."""

    __slots__ = ("names", "newest_id", "running", "version", "waiting")

    def __init__(self) -> None:
        self.names: tuple[str, ...] | None = None  # None until the first scan has finished
        self.newest_id = -1
        self.version = -1  # of the topic catalog that was scanned last
        self.running = False
        self.waiting: list[Callable[[], None]] = []


class TopicPatterns:
    """A cache of the topics that match each pattern in use."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._scans: OrderedDict[str, _Scan] = OrderedDict()

    def matches(self, pattern: str, when_ready: Callable[[], None]) -> tuple[str, ...] | None:
        """Return the names of the matching topics, oldest first and at most ``MATCHES_MAX``.

        The result may lag the catalog while a scan is running. If the first scan of the pattern does not finish at
        once, return None and call ``when_ready`` later. Raises as ``compile_pattern`` does.
        """
        scan = self._scans.get(pattern) or _Scan()
        compiled = None if scan.running or scan.version == self._host.meta.topics.end else compile_pattern(pattern)
        self._scans[pattern] = scan
        self._scans.move_to_end(pattern)
        if len(self._scans) > PATTERNS_MAX:
            self._scans.popitem(last=False)
        if compiled is not None:
            scan.running = True
            self._host.steps.run(self._scan(scan, compiled))
        if scan.names is None:
            scan.waiting.append(when_ready)
        return scan.names

    def _scan(self, scan: _Scan, compiled: CompiledPattern) -> Iterator[None]:
        topics = self._host.meta.topics
        version = topics.end
        # A name that was deleted and created again has a new id, and is matched again below.
        names = {name: None for name in scan.names or () if name in topics.by_name}
        seen = -1 if len(scan.names or ()) >= MATCHES_MAX else scan.newest_id  # some matches may have been cut off
        cost = 0
        for topic in list(topics.by_id.values()):
            cost += _SKIP_COST if topic.topic <= seen else _CALL_COST + compiled.programsize * len(topic.name)
            if topic.topic > seen and len(names) < MATCHES_MAX and compiled.fullmatch(topic.name.encode()):
                names[topic.name] = None
            scan.newest_id = max(scan.newest_id, topic.topic)
            while cost >= STEP_COST:
                cost -= STEP_COST
                yield
        scan.names, scan.version, scan.running = tuple(names), version, False
        waiting, scan.waiting = scan.waiting, []
        for ready in waiting:
            ready()
