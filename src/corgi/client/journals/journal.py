"""A flow's journal as a client holds it (``base/jobs/flows``)."""

from bisect import bisect_right
from collections.abc import Iterable

from corgi.base.jobs import flows
from corgi.base.jobs.flows import Cancellation, Entry, EntryKind
from corgi.client.job_ids import JobAddress
from corgi.wire.outcome_messages import JobQuery

_OWN_STEPS = (EntryKind.STEP, EntryKind.SLEEP, EntryKind.WAIT, EntryKind.CALL)
_NAMING = frozenset((*_OWN_STEPS, EntryKind.FAILED, EntryKind.FAILURE, EntryKind.SENT, EntryKind.PATCH))
_OF_SAGAS = (EntryKind.SAGA, EntryKind.SAGA_END, EntryKind.UNDOING, EntryKind.UNDONE, EntryKind.ACTION)
_ORDERED = frozenset((*_OWN_STEPS, *_OF_SAGAS, EntryKind.FAILED))
_RETRY_LIST = (EntryKind.FAILURE, EntryKind.PENDING)
_CLOSING = frozenset((*_RETRY_LIST, EntryKind.CANCELLED, EntryKind.SET_ASIDE))


class Journal:
    """The entries that have been read, of which the first of each kind, name and generation counts.

    Attributes:
        count: The number of entries that have been read.
        arrivals: The number of sent values and outcomes among them.
        steps: The number of steps, for ``STEPS_MAX``.
        size: The bytes of their values.
        own: The entries that show that the function has begun an operation, each after its position.
        last_failures: By name, what a retry repeats, unless an attempt has stored something since.
        closed_waits: The names for which the leader does not know the deadline of a wait that continues.
        is_plain: Whether it has no failed step and no cancellation.
        life: How often the flow has continued as new. ``own_token`` stands for it in this life.
        saga: The number of its latest saga. ``actions`` has the ACTION entries of all.
        new_paths: The PATCH entries that have chosen the new path.
        run: As in ``FlowState``, like ``forgiven``.
        has_threads: Whether a suspension has overlooked a thread of the function.
    """

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.run = self.forgiven = 0
        self.has_threads = False
        self.restart(0, 0)

    def restart(self, born_ms: int, life: int) -> None:
        self.born_ms, self.life, self.own_token = born_ms, life, flows.token_of_life(self.token, life)
        self.saga = 0
        self.actions: list[Entry] = []
        self.new_paths: list[Entry] = []
        self.count = self.arrivals = self.steps = self.size = 0
        self.last_failures: dict[str, Entry] = {}
        self.own: list[tuple[int, Entry]] = []
        self.closed_waits: set[str] = set()
        self.is_plain = True
        self._entries: dict[tuple[int, str, int], Entry] = {}
        self._positions: dict[int, int] = {}  # by the ``id`` of the entries that count
        self._generations: dict[str, int] = {}  # of calls and waits; by name, in the order of the steps
        self._successes: dict[str, Entry] = {}  # by token, of the children that have succeeded after a failure
        self.values: dict[str, list[Entry]] = {}
        self._children: dict[tuple[str, int], list[tuple[int, int, bytes]]] = {}
        self._times: list[int] = []  # by position, the latest time so far
        self.failures: dict[str, Entry] = {}  # the latest of each name
        self.cancelled: set[str] = set()
        self._cancellations: dict[tuple[str, int], Entry] = {}  # by name and use, the first that is not void
        self._passed: set[tuple[str, int]] = set()  # among those

    def add(self, entry: Entry) -> None:
        kind, name, position = entry.kind, entry.name, self.count
        self.count += 1
        self._times.append(max(entry.time_ms, self._times[-1]) if self._times else entry.time_ms)
        self.size += entry.size
        if kind in flows.ARRIVALS:
            self.arrivals += 1
        elif kind in _RETRY_LIST:
            self.last_failures[name] = entry
        elif self.last_failures and kind not in (EntryKind.CANCELLED, EntryKind.GENERATED):
            self.last_failures = {}
        if kind in _NAMING and name not in self._generations:
            self.steps += 1
            self._generations[name] = 0
        if kind != EntryKind.STEP:
            self._note(position, entry)
        if counts := self._entries.setdefault((kind, name, entry.generation), entry) is entry:
            self.steps += max(entry.number - 1, 0) if kind == EntryKind.CALL and not entry.generation else 0
            if kind in _ORDERED:
                self.own.append((position, entry))
            elif kind == EntryKind.PATCH and entry.number:
                self.new_paths.append(entry)
        elif entry.state == "succeeded":
            self._successes.setdefault(name, entry)
        if counts or kind == EntryKind.SENT:
            self._positions[id(entry)] = position

    def _note(self, position: int, entry: Entry) -> None:
        kind, name = entry.kind, entry.name
        if kind in (EntryKind.WAIT, EntryKind.CALL):
            self._generations[name] = max(self._generations[name], entry.generation)
            self.closed_waits.discard(name)
            self.cancelled.discard(name)
        elif kind == EntryKind.SAGA:
            self.saga = max(self.saga, entry.number)
        elif kind == EntryKind.ACTION:
            self.actions.append(entry)
        elif kind == EntryKind.SENT:
            self.values.setdefault(name, []).append(entry)
        elif kind in (EntryKind.FAILED, EntryKind.FAILURE):
            self.failures[name] = entry
        elif kind == EntryKind.CANCELLED and (name, entry.generation) not in self._passed:
            self._note_cancellation(position, entry)
        if kind in (EntryKind.FAILED, EntryKind.CANCELLED):
            self.is_plain = False
        if kind in _CLOSING:
            self.closed_waits.add(name)

    def _note_cancellation(self, position: int, entry: Entry) -> None:
        use = entry.name, entry.generation
        if entry.number == Cancellation.VOID:
            self._cancellations.pop(use, None)
            self.cancelled.discard(entry.name)
        elif self._cancellations.setdefault(use, entry) is entry:
            self.own.append((position, entry))
            self.cancelled.add(entry.name)
        if entry.number == Cancellation.PASSED:
            self._passed.add(use)

    def cancellation(self, name: str, use: int) -> Entry | None:
        return self._cancellations.get((name, use))

    def get(self, kind: EntryKind, name: str, generation: int = 0) -> Entry | None:
        return self._entries.get((kind, name, generation))

    def is_passed(self, fact: Entry) -> bool:
        """Return whether the function has gone past the failure or the cancellation that this entry is about."""
        key = fact.name, fact.generation
        return key in self._passed if fact.kind == EntryKind.CANCELLED else (fact.kind, *key) in self._entries

    @property
    def names(self) -> Iterable[str]:
        """Those of the steps and the values, in the order in which they were first stored."""
        return self._generations.keys()

    def of_saga(self, kind: EntryKind, number: int) -> Entry | None:
        return self.get(kind, flows.saga_entry(kind, number).name)

    def stop_of(self, saga: int) -> int | None:
        """Return the position of the CANCEL or the UNDOING that has kept a saga from completing."""
        stops = filter(None, [self.of_saga(kind, saga) for kind in (EntryKind.CANCEL, EntryKind.UNDOING)])
        stop = min(map(self.position, stops), default=self.count)
        return stop if stop < self.position(self.of_saga(EntryKind.SAGA_END, saga)) else None

    @property
    def is_undoing(self) -> bool:
        """Whether the latest saga is stopped, and the function has not continued after it."""
        if not self.saga or self.stop_of(self.saga) is None:
            return False
        return bool(self.of_saga(EntryKind.CANCEL, self.saga) or not self.of_saga(EntryKind.UNDONE, self.saga))

    @property
    def has_open_saga(self) -> bool:
        return self.is_undoing or bool(self.saga and self.stop_of(self.saga) is None and not self._has_completed())

    def _has_completed(self) -> bool:
        return self.of_saga(EntryKind.SAGA_END, self.saga) is not None

    def has_step(self, name: str) -> bool:
        return name in self._generations

    def position(self, entry: Entry | None) -> int:
        """Return the number of entries before one that counts. Any other comes after all."""
        return self._positions.get(id(entry), self.count)

    def end_of_sleep(self, sleep: Entry) -> float | None:
        """Return the position of a sleep's end. So a value that has come later loses, even if no worker was running."""
        elapsed = self.get(EntryKind.ELAPSED, sleep.name)
        if sleep.state == flows.BY_TIME:
            later = bisect_right(self._times, sleep.time_ms + sleep.number, self.position(sleep) + 1)
            if later < self.count and later <= self.position(elapsed):
                return later - 0.5
        return None if elapsed is None else self.position(elapsed)

    def generation_of(self, name: str) -> int:
        """Return the latest try of a call or a wait."""
        return self._generations.get(name, 0)

    def is_repeated(self, name: str, generation: int) -> bool:
        """Return whether a failed attempt has given up this try of a step, so that the next one takes its place."""
        return bool(self.get(EntryKind.FAILURE, name, generation) and not self.get(EntryKind.PASSED, name, generation))

    def next_value(self, name: str, first: int) -> tuple[int, Entry | None]:
        """Return the number of the first value from this one on that was not set aside, and the value if it is here."""
        while self.get(EntryKind.SET_ASIDE, name, first) is not None:
            first += 1
        values = self.values.get(name, ())
        return first, values[first] if first < len(values) else None

    def received(self, wait: Entry, number: int) -> Entry | None:
        """Return the value with this number, if it has come in time for a wait."""
        _, sent = self.next_value(wait.text or wait.name, number)
        if sent is None or self.position(sent) < self.position(wait):
            return sent
        is_overdue = sent.state != flows.IN_TIME and 0 <= wait.number < sent.time_ms - wait.time_ms
        has_elapsed = self.position(self.get(EntryKind.ELAPSED, wait.name, wait.generation)) < self.position(sent)
        return None if is_overdue or has_elapsed else sent

    def outcome(self, child: bytes, *, latest: bool = False) -> Entry | None:
        """Return a child's first outcome or, with ``latest``, also a success after its dead letter was retried."""
        first = self.get(EntryKind.OUTCOME, name := child.decode())
        return self._successes.get(name, first) if latest and first and first.state != "succeeded" else first

    def children_of(self, call: Entry) -> list[tuple[int, int, bytes]]:
        """Return ``flows.children_of`` a CALL that counts. Every replay asks for them."""
        if (key := (call.name, call.generation)) not in self._children:
            self._children[key] = flows.children_of(self.own_token, call)
        return self._children[key]

    def children(self, name: str) -> list[tuple[str | None, Entry | None]]:
        """Return the ID and the outcome of each child of a call, with the repetitions in place of the failed ones."""
        children: dict[int, tuple[str | None, Entry | None]] = {}
        newest = self.generation_of(name)
        for call in filter(None, [self.get(EntryKind.CALL, name, generation) for generation in range(newest + 1)]):
            submitted = self.get(EntryKind.SUBMITTED, name, call.generation)
            offsets = iter(() if submitted is None else flows.offsets_of(submitted))
            for position, partition, token in self.children_of(call):
                outcome = self.outcome(token, latest=call.generation < newest)
                offset = next(offsets, -1)
                offset = outcome.number if offset < 0 and outcome is not None else offset
                id_ = None if offset < 0 else JobAddress(call.text, partition, JobQuery(token, offset)).id
                children[position] = id_, outcome
        return list(children.values())
