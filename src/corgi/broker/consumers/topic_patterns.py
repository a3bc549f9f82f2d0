"""Regular-expression subscriptions: which topics match a pattern.

Patterns come from clients, so they are matched with RE2. Its time is at most proportional to the size of the compiled
pattern times the length of the name. Both are bounded, and the topics are scanned in steps between event loop
iterations. Each topic is matched once per pattern, however many members use it.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.broker.service.host import ServiceHost

PATTERN_CHARACTERS_MAX = 1_024
PROGRAM_SIZE_MAX = 2_000  # RE2 instructions; bounds the time to match one name to a few milliseconds
UNICODE_CLASSES_MAX = 8
PATTERNS_MAX = 1_000  # cached per node; the least recently used one is matched again when it is needed
MATCHES_MAX = 10_000
STEP_COST = 100_000  # instructions times characters in one step: at most about 1 ms

_MEMORY_BYTES_MAX = 128 * 1024  # RE2 stops compiling at this size
_CALL_COST = 500  # the fixed cost of matching one name, in the same unit
_SKIP_COST = 30
_REPETITION_COUNT = re.compile(r"[{,](\d{1,9})(?=,?\})")
_IGNORES_CASE = re.compile(r"\(\?[msU-]*i")


class CompiledPattern(Protocol):
    @property
    def programsize(self) -> int: ...

    def fullmatch(self, text: bytes, /) -> object: ...


def compile_pattern(pattern: str) -> CompiledPattern:
    """Compile a pattern in RE2 syntax. Raises CorgiError "invalid-argument" if it is invalid or too large."""
    # Imported here because most nodes never see a pattern.
    import re2  # type: ignore[import-untyped, import-not-found, unused-ignore]

    _check_parsing_cost(pattern)
    options = re2.Options()
    options.max_mem = _MEMORY_BYTES_MAX
    options.never_capture = True
    options.log_errors = False
    options.encoding = re2.Options.Encoding.LATIN1  # topic names are ASCII, and this keeps character classes small
    try:
        compiled: CompiledPattern = re2.compile(pattern.encode(errors="replace"), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error.args[0]
        raise CorgiError("invalid-argument", f"the pattern is not valid in RE2 syntax: {reason[:200]}") from None
    if compiled.programsize > PROGRAM_SIZE_MAX:
        text = f"the pattern compiles to {compiled.programsize} instructions; the limit is {PROGRAM_SIZE_MAX}"
        raise CorgiError("invalid-argument", text)
    return compiled


def _check_parsing_cost(pattern: str) -> None:
    """Refuse patterns that RE2 would be slow to parse. Its memory limit applies only after parsing."""
    if len(pattern) > PATTERN_CHARACTERS_MAX:
        raise CorgiError("invalid-argument", f"a pattern may have at most {PATTERN_CHARACTERS_MAX} characters")
    if sum(int(count) for count in _REPETITION_COUNT.findall(pattern)) > PROGRAM_SIZE_MAX:
        raise CorgiError("invalid-argument", f"a pattern's repetition counts may add up to at most {PROGRAM_SIZE_MAX}")
    classes = pattern.lower().count("\\p")
    if classes > UNICODE_CLASSES_MAX or (classes and _IGNORES_CASE.search(pattern)):  # case folding takes 16 ms each
        text = f"a pattern may have at most {UNICODE_CLASSES_MAX} Unicode classes, and none together with (?i)"
        raise CorgiError("invalid-argument", f"{text}; topic names are ASCII, so use [a-z] or [[:alpha:]]")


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
