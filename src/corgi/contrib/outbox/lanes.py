"""The lanes of a relay. Each commits its messages in order, in a task that can outlast a scan of the table.

Invariant: a lane has at most one task, which starts at its oldest unsent row and ends at the first failure.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Sequence

from corgi import Corgi
from corgi._internal import history_of, start_task
from corgi.contrib.outbox import messages
from corgi.contrib.outbox.rows import Row

logger = logging.getLogger("corgi.outbox")
PARTITION_LANES_MAX = 200  # that wait for one partition at once
RETRY_S = 2.0  # before a lane whose message was refused is tried again
STALL_S = 0.25  # without a sent message, after which a scan no longer waits for its lanes


class Lanes:
    """Sends rows. ``ended`` is called when a lane has sent its rows, and ``failed`` with the error that stopped one.

    Attributes:
        finished: The IDs of the rows that may be deleted. The relay removes those that it has deleted.
    """

    def __init__(self, mq: Corgi, ended: Callable[[], None], failed: Callable[[Exception], None]) -> None:
        self.finished: set[str] = set()
        self._mq = mq
        self._ended = ended
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._sending: dict[Hashable, tuple[Row, asyncio.Task[None]]] = {}  # each lane's first row, and its task
        self._refused: dict[Hashable, float] = {}  # lanes whose last attempt failed, and when to try them again
        self._foreign: set[tuple[str, str]] = set()  # message IDs, each with a history that does not have it

    async def send(self, rows: Sequence[Row]) -> None:
        """Start the idle lanes of the table's oldest rows, and wait for them as long as they make progress."""
        pending = self._start(rows)
        while pending:
            before = len(self.finished)
            _, pending = await asyncio.wait(pending, timeout=STALL_S)
            if len(self.finished) == before:
                return

    def has_tried(self, rows: Sequence[Row]) -> bool:
        """Return whether each row is finished, belongs to another cluster, or is in a lane that was refused."""
        return self._unsent(rows).keys() <= self._refused.keys()

    def forget_all_but(self, rows: Sequence[Row]) -> None:
        """Forget the refusals of lanes that have none of these rows, because another relay has sent them."""
        self._refused = {lane: self._refused[lane] for lane in self._unsent(rows) if lane in self._refused}

    def cancel(self) -> None:
        for _, task in self._sending.values():
            task.cancel()

    def _unsent(self, rows: Sequence[Row]) -> dict[Hashable, list[Row]]:
        history = history_of(self._mq.topics)
        lanes: dict[Hashable, list[Row]] = {}
        for row in rows:
            if row.message_id not in self.finished and (row.message_id, history) not in self._foreign:
                lane = row.message_id if row.lane is None else row.lane
                lanes.setdefault(lane, []).append(row)
        return lanes

    def _start(self, rows: Sequence[Row]) -> set[asyncio.Task[None]]:
        now = self._loop.time()
        waiting = Counter(_partition_of(first) for first, _ in self._sending.values())
        started = set()
        for lane, ordered in self._unsent(rows).items():
            partition = _partition_of(ordered[0])
            is_due = lane not in self._sending and self._refused.get(lane, now) <= now
            if is_due and waiting[partition] < PARTITION_LANES_MAX:
                waiting[partition] += 1
                task = start_task(self._send_lane(lane, ordered))
                self._sending[lane] = ordered[0], task
                started.add(task)
        return started

    async def _send_lane(self, lane: Hashable, rows: Sequence[Row]) -> None:
        try:
            for row in rows:
                if await messages.commit(self._mq, row):
                    self.finished.add(row.message_id)
                else:
                    self._report_foreign(row)
                self._refused.pop(lane, None)
        except Exception as error:  # noqa: BLE001 - nobody awaits the result of this task
            self._refused[lane] = self._loop.time() + RETRY_S
            self._failed(error)
        else:
            self._ended()
        finally:
            del self._sending[lane]

    def _report_foreign(self, row: Row) -> None:
        self._foreign.add((row.message_id, history_of(self._mq.topics)))
        logger.error(
            "the message %s to %s was prepared in another cluster, or before this one was restored, and may be lost; "
            "its row stays in the outbox until that cluster sends it or you delete it",
            row.message_id, row.topic,
        )  # fmt: skip


def _partition_of(row: Row) -> tuple[int, int]:
    return row.topic_id, row.partition_number
