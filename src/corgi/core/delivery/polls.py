"""Long polls: fetch requests for several partitions that wait for data without their own task or timer.

Waiting polls are indexed by partition and share one heap of deadlines. A poll is answered when enough bytes are
available, when its deadline passes, or immediately if a partition has an error. The response is built when the schedule
runs. It waits for a disk read only if it has nothing else to return.

A poll with a watchlist is not indexed itself. Its watchlist is, and adds partitions to it as they change.
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple

from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.ports import ClientSession
from corgi.core.delivery.limits import FRAME_BATCHES, POLL_BATCHES_MAX, POLLS_MAX
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.delivery.ports import AppliedLog
from corgi.core.delivery.turns import Schedule, Turn
from corgi.core.delivery.values import Values
from corgi.core.delivery.watchlists import Watchlist, Watchlists

STORE_WAIT_S = 0.25  # for the object store, even if the poll does not wait for new messages
_HEAP_SLACK = 64

Answer = Callable[[list[PartAnswer], list[Buffer]], None]


class Poll:
    """One fetch request. ``waited`` means that it waited for new data, which is then probably in memory."""

    __slots__ = (
        "_polls",
        "answer",
        "bytes_max",
        "bytes_min",
        "client",
        "deadline",
        "done",
        "overdue",
        "parts",
        "queued",
        "waited",
        "watchlist",
    )

    def __init__(
        self,
        client: ClientSession,
        parts: list[Part],
        bytes_min: int,
        bytes_max: int,
        answer: Answer,
        polls: Polls,
        watchlist: Watchlist[Any] | None,
    ) -> None:
        self.client = client
        self.parts = parts
        self.bytes_min = bytes_min
        self.bytes_max = bytes_max
        self.answer = answer
        self.queued = False
        self.done = False
        self.waited = False
        self.overdue = False
        self.deadline: float | None = None  # of a poll that had data at once, and so has no timer yet
        self.watchlist = watchlist
        self._polls = polls

    @property
    def urgent(self) -> bool:
        return self.waited

    def due(self) -> bool:
        """Return whether the poll has enough data, or an error, to be answered."""
        there = 0
        for part in self.parts:
            if part.check():
                return True
            there += part.count(self.bytes_min - there)
            if there >= self.bytes_min:
                return True
        return False

    def wake_if_due(self) -> None:
        if not self.queued and self.due():
            self._polls.wake(self)

    def value_ready(self) -> None:
        if not self.done:
            self._polls.wake(self)

    def parked(self) -> None:
        self._polls.values.forget(self)

    def run(self, turn: Turn) -> bool:
        """Send the response, unless the poll must keep waiting for a read.

        The parts after one that waits for the object store are still read, because that wait may be long. It ends
        at the deadline.
        """
        if self.done:
            return False
        answers: list[PartAnswer] = []
        buffers: list[Buffer] = []
        bytes_left, batches_left = self.bytes_max, POLL_BATCHES_MAX
        pending = remote = False
        for part in self.parts:
            lengths: list[int] = []
            if not part.check() and part.log is not None and bytes_left > 0 and batches_left > 0 and not pending:
                got = part.gather(bytes_left, batches_left, self._polls.values, self, urgent=self.waited)
                lengths = got.lengths
                part.onward = got.next_offset
                buffers += got.buffers
                bytes_left -= got.size
                batches_left -= got.cost if lengths else 0
                in_object = got.pending and is_object(part.log.entry(part.log.find(got.next_offset)).slot)
                part.awaits_store = in_object and not lengths
                pending, remote = got.pending and not in_object, remote or in_object
                if got.error is not None and not lengths:
                    part.error = got.error.kind.number
            answers.append(part.answer(lengths))
        turn.spend(POLL_BATCHES_MAX - batches_left + FRAME_BATCHES, self.bytes_max - bytes_left)
        if (pending or (remote and not self.overdue)) and not buffers and not any(part.error for part in self.parts):
            if remote:
                self._polls.watch(self)
                if self.deadline is not None:
                    self._polls.wake_at(self, self.deadline)
            return False
        self._polls.finish(self)
        self.answer(answers, buffers)
        return False


class _Deadline(NamedTuple):
    """An entry of the heap. ``serial`` breaks ties."""

    until: float
    serial: int
    poll: Poll


class Polls:
    """All pending polls of a node."""

    __slots__ = ("_by_client", "_count", "_heap", "_number", "_schedule", "by_partition", "values", "watchlists")

    def __init__(self, schedule: Schedule, values: Values) -> None:
        self._schedule = schedule
        self.values = values
        self.watchlists = Watchlists()
        self._by_client: dict[ClientSession, dict[Poll, None]] = {}
        self.by_partition: dict[tuple[TopicId, int], dict[Poll, None]] = {}
        self._heap: list[_Deadline] = []
        self._number = 0
        self._count = 0

    def admit(self, client: ClientSession) -> None:
        """Raise "overloaded" if the client has reached its limit of pending polls."""
        if len(self._by_client.get(client, ())) >= POLLS_MAX:
            raise CorgiError("overloaded", f"a connection may have at most {POLLS_MAX} pending fetches")

    def start(
        self,
        client: ClientSession,
        parts: list[Part],
        bytes_min: int,
        bytes_max: int,
        deadline: float,
        now: float,
        answer: Answer,
        watchlist: Watchlist[Any] | None = None,
    ) -> None:
        """Register a poll. With a ``watchlist``, ``parts`` must be its own.

        It is answered once ``bytes_min`` are available, possibly in this iteration, or at ``deadline``.
        """
        poll = Poll(client, parts, bytes_min, bytes_max, answer, self, watchlist)
        self._by_client.setdefault(client, {})[poll] = None
        self._count += 1
        if deadline <= now or poll.due():
            self._schedule.wake(poll)
            poll.deadline = max(deadline, now + STORE_WAIT_S)
            return
        poll.waited = True
        self.watch(poll)
        self.wake_at(poll, deadline)

    def wake_at(self, poll: Poll, deadline: float) -> None:
        """End the wait of a poll at its deadline."""
        poll.deadline = None
        self._number += 1
        heappush(self._heap, _Deadline(deadline, self._number, poll))
        self._schedule.on_work()
        if len(self._heap) > _HEAP_SLACK + 2 * self._count:
            self._heap = [item for item in self._heap if not item.poll.done]
            heapify(self._heap)

    def watch(self, poll: Poll) -> None:
        """Wake a poll when one of its partitions grows."""
        if poll.watchlist is not None:
            poll.watchlist.on_news = poll.wake_if_due
            return
        for part in poll.parts:
            if part.log is not None:
                key = (part.log.topic, part.log.partition)
                self.by_partition.setdefault(key, {})[poll] = None

    def __len__(self) -> int:
        return self._count

    def wake(self, poll: Poll) -> None:
        self._schedule.wake(poll)

    def appended(self, log: AppliedLog) -> None:
        """Wake the polls that can be answered now that ``log`` has grown or closed."""
        polls = self.by_partition.get((log.topic, log.partition))
        if polls:
            for poll in polls:
                poll.wake_if_due()
        if log in self.watchlists.by_log:
            self.watchlists.changed(log)

    def answer_all(self) -> None:
        """Answer all polls with the available data, because the node is stopping."""
        for client in self._by_client:
            self.answer_now(client)

    def answer_now(self, client: ClientSession) -> None:
        """Answer one client's polls with the available data."""
        for poll in self._by_client.get(client, ()):
            poll.overdue = True
            self._schedule.wake(poll)

    def advance(self, now: float) -> None:
        """Answer the polls whose deadline has passed."""
        heap = self._heap
        while heap and (heap[0].until <= now or heap[0].poll.done):
            poll = heappop(heap).poll
            if not poll.done:
                poll.overdue = True
                self._schedule.wake(poll)

    def next_deadline(self) -> float | None:
        heap = self._heap
        while heap and heap[0].poll.done:
            heappop(heap)
        return heap[0].until if heap else None

    def clients(self) -> list[ClientSession]:
        """Return the clients that have a waiting poll or a watchlist."""
        return list(dict.fromkeys([*self._by_client, *self.watchlists.by_client]))

    def client_closed(self, client: ClientSession) -> None:
        for poll in list(self._by_client.get(client, ())):
            self.finish(poll)
        self.watchlists.client_closed(client)

    def finish(self, poll: Poll) -> None:
        """Unregister a poll that was answered or whose client disconnected."""
        poll.done = True
        self._count -= 1
        self.values.forget(poll)
        by_client = self._by_client[poll.client]
        del by_client[poll]
        if not by_client:
            del self._by_client[poll.client]
        if poll.watchlist is not None:
            poll.watchlist.on_news = None
            return
        for part in poll.parts:
            if part.log is None:
                continue
            key = (part.log.topic, part.log.partition)
            waiting = self.by_partition.get(key)
            if waiting is not None and poll in waiting:
                del waiting[poll]
                if not waiting:
                    del self.by_partition[key]
