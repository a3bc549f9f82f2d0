"""Turns: leasing the next messages of the ready queues to a taker.

An unordered queue takes turns like any other, and costs the same however long it is. In its turn it splits off its next
messages as singles. A single is leased, fails and waits for its retry alone. New keyless messages are leased as one
run instead, and become singles only if they are not simply settled. The singles that are due and the new messages
each get half of a turn, and the odd message alternately, so that neither starves the other.

A round is *wide* if its many queues with a backlog can fill a taker's limit with one message each. Its last queues
then get no more than the first. Otherwise they would run ahead, which scatters reads and acknowledgements.

Invariants:

- The messages of an ordered queue are delivered in order, and to one taker until that has none left in flight.
- Every unsettled message that an unordered queue has passed is a single, or in flight in a run.
"""

from collections.abc import Collection
from itertools import islice
from math import inf
from operator import invert

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.key_index.names import KEYLESS, is_keyless
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import NO_OFFSET, Queue, Taker, single_name
from corgi.broker.queues.dispatch.ready_queues import QUEUE_COST, STEP_QUEUES, ReadyQueues
from corgi.broker.queues.dispatch.rounds import Rounds
from corgi.broker.queues.dispatch.scanner import KNOWN_MAX, Scanner
from corgi.broker.queues.dispatch.throttle import Throttle
from corgi.broker.queues.dispatch.withheld import Withheld

RUN_AHEAD = 8_192  # a run ends this many offsets after the average position of the queues,
RUN_AHEAD_FROM = 64  # if this many are active; otherwise they drift apart, and each needs its own read from disk
RUN_MESSAGES_PER_COST = 8  # leasing this many messages in a run takes as long as an operation on a queue
WIDE_FROM = 250  # a round with fewer queues is never wide
READ_MAX = 500  # messages that the reader of a queue receives at once


class Turns:
    """Serves the turns of the ready queues.

    Attributes:
        spare: How many messages the latest ``take`` left for other workers, who may take them at once.
        retries_found: How many messages ``_file_retries`` has made singles.
    """

    def __init__(
        self,
        backlog: Backlog,
        leases: Leases,
        queues: ReadyQueues,
        scanner: Scanner,
        withheld: Withheld,
        throttle: Throttle,
        host: DispatcherHost,
    ) -> None:
        self.spare = 0
        self.retries_found = 0
        self._retries_found_max = 0  # which bounds the work of one ``take``
        self._backlog = backlog
        self._leases = leases
        self._queues = queues
        self._scanner = scanner
        self._withheld = withheld
        self._throttle = throttle
        self._host = host
        self._position = float(queues.scanned_to)  # moving average of the offsets at which turns began

    def take(self, taker: Taker, limit: int, fewest_queues: bool = False) -> list[Offset]:
        """Return the next messages for a taker, queue by queue. They are in flight from now on.

        The ready queues share ``limit``. With ``fewest_queues``, each supplies as much as it can before the next.
        """
        self._retries_found_max = self.retries_found + STEP_QUEUES
        if taker.queue is not None:
            return self._read(taker, taker.queue, limit)
        if self._scanner.scans_owed:
            return []
        queues = self._queues
        placed = limit if self._backlog.source.priorities == 1 else limit + STEP_QUEUES
        for _ in range(min(len(queues.unplaced), placed)):
            self._place(queues.unplaced.popleft())
        taken: list[Offset] = []
        rounds, self.spare = queues.rounds, 0
        limit = rounds.select(limit)
        active = len(queues.unpacked) + queues.packed.count - queues.packed.waiting
        turns = min(rounds.competing, limit + STEP_QUEUES)
        has_short_turns = turns > 1 and not fewest_queues and self._unrestricted()
        while turns and len(taken) < limit:
            turns -= 1
            name = rounds.pop()
            is_wide = rounds.width >= WIDE_FROM and rounds.width >= limit and not fewest_queues
            if has_short_turns and turns and isinstance(rounds, Rounds):
                heads = self._short_turns(rounds, turns, limit - len(taken), is_wide=is_wide)
                # After one failure the remaining turns are full ones, so that no queue is examined again and again.
                if heads and (has_short_turns := self._are_deliverable(heads)):
                    self._lease_heads(heads, taker)
                    name = rounds.skip(len(heads))
                    turns -= len(heads)
                    taken += heads
            if queue := queues.whose_turn(name):
                self._position += (queue.head - self._position) / max(active, 1)
                sharing = 1 if fewest_queues else rounds.competing + len(queues.unplaced) + 1
                share = 1 if is_wide else max(1, (limit - len(taken)) // sharing)
                run_end = self._position + RUN_AHEAD if active >= RUN_AHEAD_FROM and not fewest_queues else inf
                taken += self._turn(queue, taker, share, taker.run_max, run_end)
        rounds.served(len(taken))
        if queues.ready_count and not taken and limit > 0:
            self._host.schedule()
        return taken

    def _read(self, reader: Taker, name: int, limit: int) -> list[Offset]:
        queue = self._queues.unpacked.get(name)
        if queue is None or queue.reader is not reader:
            return []
        taken = self._turn(queue, reader, min(limit, READ_MAX), READ_MAX, inf)
        if reader in self._leases.woken:
            self._host.schedule()
        return taken

    def _place(self, name: int) -> None:
        """Look up a ready queue's next message, which determines its position in the round."""
        if queue := self._queues.whose_turn(name):
            if not queue.known and queue.more:
                self._scanner.look_up(queue, 2 if self._queues.packs() else KNOWN_MAX)
            self._queues.rest(queue)

    def _turn(self, queue: Queue, taker: Taker, limit: int, run_max: int, run_end: float) -> list[Offset]:
        """Lease up to ``limit`` messages of a queue whose turn it is, and file the queue if none is in flight."""
        throttle, keyless = self._throttle, is_keyless(queue.name)
        limited = (throttle.controls is not NO_CONTROLS or self._leases.busy) and not (queue.until_ms or keyless)
        if limited and not (limit := throttle.key_allowance(queue, taker, limit)):
            return []
        if keyless or self._backlog.keys_unordered != (queue.name in self._backlog.exceptions):
            given = self._give_unordered(queue, taker, limit)
        else:
            given = self._give(queue, taker, min(limit, run_max), run_end)
        if limited:
            throttle.charge_key(queue, len(given))
        return given

    # -- short turns ---------------------------------------------------------------------------------------------------
    #
    # With many keys, nearly every turn leases just the next message of an ordered queue. Consecutive turns of that kind
    # are served together, with the same result as ``_turn`` for each.

    def _unrestricted(self) -> bool:
        """Return whether no limit, pause or priority affects any queue."""
        limited = self._withheld.pauses or self._throttle.controls is not NO_CONTROLS or self._leases.busy
        return not (limited or self._backlog.keys_unordered or self._backlog.source.priorities > 1)

    def _short_turns(self, rounds: Rounds, turns: int, limit: int, *, is_wide: bool) -> dict[Offset, Queue]:
        """Return the next message of each queue, from the current one on, until a turn is not short.

        One of the further ``turns`` and one message of the ``limit`` are left for the full turn that follows.
        """
        queues, tries = self._queues, self._backlog.settled.tries
        scarce = 2 * (rounds.competing + len(queues.unplaced) + 1) - limit  # turns with a share of one message
        if is_wide:
            scarce = turns
        is_scarce, tries_end = scarce > 0, tries.end
        names = rounds.peek(min(turns, limit - 1, scarce if is_scarce else turns))
        heads: dict[Offset, Queue] = {}
        for queue in map(queues.unpacked.get, names):
            if queue is None or queue.out or queue.until_ms or queue.careful or queue.reader or not queue.known:
                break
            if not is_scarce and (queue.more or len(queue.known) > 1):
                break
            if tries_end and queue.known[0] < tries_end and queue.known[0] in tries:
                break
            if heads.setdefault(queue.known[0], queue) is not queue:  # a worker has named a deleted message wrongly
                break
        if KEYLESS in queues.unpacked and KEYLESS in names[: len(heads)]:
            return dict(islice(heads.items(), names.index(KEYLESS)))
        return heads

    def _are_deliverable(self, offsets: Collection[Offset]) -> bool:
        """Return whether none of these messages is deleted, withheld, in flight or settled."""
        first, settling = max(self._backlog.source.log.start, self._withheld.too_old), self._withheld.settling
        return (
            (first <= self._backlog.settled.floor or first <= min(offsets))
            and (not settling or settling.isdisjoint(offsets))
            and self._leases.in_flight.keys().isdisjoint(offsets)
            and not self._backlog.settled.has_any(offsets)
        )

    def _lease_heads(self, heads: dict[Offset, Queue], taker: Taker) -> None:
        """Serve the turns that ``_short_turns`` has found."""
        for queue in heads.values():
            queue.ready, queue.worker = False, taker
            queue.out.append(queue.known.pop(0))
        self._leases.in_flight.update(heads)
        taker.out.update(heads)
        served = len(heads)
        self._backlog.cost += served * QUEUE_COST
        self._position += (sum(heads) / served - self._position) * min(served / len(self._queues.unpacked), 1)

    # -- ordered queues and singles ------------------------------------------------------------------------------------

    def _give(self, queue: Queue, taker: Taker, limit: int, run_end: float = inf) -> list[Offset]:
        """Lease up to ``limit`` messages of one queue. Only the first may be at or after ``run_end``."""
        if queue.until_ms or (queue.out and not (queue.reader is taker and self._may_continue(queue, taker))):
            return []
        return self._lease_next(queue, taker, limit, run_end)

    def continue_run(self, queue: Queue, taker: Taker, limit: int) -> list[Offset]:
        """Lease more messages of an ordered queue to the taker that has its earlier ones."""
        if queue.single or queue.until_ms or queue.reader or not self._may_continue(queue, taker):
            return []
        return self._lease_next(queue, taker, limit, inf)

    def _lease_next(self, queue: Queue, taker: Taker, limit: int, run_end: float) -> list[Offset]:
        given: list[Offset] = []
        settled, oldest = self._backlog.settled, self._backlog.source.log.start
        withheld, in_flight, tries_end = self._withheld, self._leases.in_flight, settled.tries.end
        open_from = settled.open_from() if limit > 1 else inf
        last_in_flight = queue.out[-1] if queue.out else NO_OFFSET
        may_be_unexamined = queue.single and self._backlog.source.log.filters
        while len(given) < limit:
            if not queue.known and queue.more:
                self._scanner.look_up(queue, max(limit - len(given), KNOWN_MAX))
            if not queue.known or (given and queue.known[0] >= run_end):
                break
            offset = queue.known.pop(0)
            if offset < oldest or (offset < open_from and settled.has(offset)) or offset in in_flight:
                continue
            if offset < last_in_flight:  # it was reopened, and waits until the later ones have returned
                queue.known.insert(0, offset)
                break
            failed_before = offset < tries_end and offset in settled.tries
            may_block = failed_before or withheld.pauses or withheld.settling or offset < withheld.too_old
            if (may_block or may_be_unexamined) and (until_ms := withheld.until_ms(queue, offset)):
                queue.known.insert(0, offset)
                if not given and not queue.out:
                    self._wait(queue, offset, until_ms)
                break
            given.append(offset)
            if queue.careful or failed_before:
                queue.careful = max(queue.careful - 1, 0)
                break  # nothing follows it, so that it is clear which message to blame if the worker dies
        if given:
            self._leases.lease(queue, taker, given)
        else:
            self._queues.rest(queue)
        return given

    def _wait(self, queue: Queue, head: Offset, until_ms: int) -> None:
        self._queues.wait(queue, until_ms)
        if head not in self._withheld:
            queue.cleared = head  # from here on the steady clock measures its backoff

    def _may_continue(self, queue: Queue, taker: Taker) -> bool:
        """Return whether a taker may receive more while it has messages in flight."""
        return (
            queue.worker is taker
            and not queue.careful
            and queue.name not in self._leases.rivals
            and queue.out[-1] not in self._backlog.settled.tries
        )

    # -- unordered queues ----------------------------------------------------------------------------------------------

    def _give_unordered(self, queue: Queue, taker: Taker, limit: int) -> list[Offset]:
        if queue.until_ms or queue.out:
            return []
        if queue.head < self._backlog.settled.tries.end:
            self._file_retries(queue)
        if len(queue.known) < limit and queue.more:
            self._scanner.look_up(queue, max(limit, KNOWN_MAX))
        due = self._queues.due.get(queue.name, ())
        if not due and self._awaits_bulk_settlement(queue):
            self._wait(queue, queue.head, self._withheld.until_ms(queue, queue.head))
            self._queues.rest(queue)
            return []
        available = len(due) + len(queue.known)
        if not queue.more and queue.reader is None:  # leave the other workers their share of a short backlog
            limit = min(limit, -(-available // max(self._host.takers, 1)))
        is_new_first = queue.name in self._queues.new_first
        self._queues.new_first.discard(queue.name)
        given = self._share_turn(queue, taker, limit, is_new_first) if due else self._split_off(queue, taker, limit)
        self.spare = max(self.spare, available - len(given))
        self._queues.rest(queue)
        return given

    def _awaits_bulk_settlement(self, queue: Queue) -> bool:
        """Return whether its next message is one of many that are being settled, each of which would get a timer."""
        settling = self._withheld.settling
        return len(settling) > STEP_QUEUES and bool(queue.known) and queue.head in settling

    def _file_retries(self, queue: Queue) -> None:
        """Make singles of a queue's next messages that were delivered before, as a new leader finds them.

        They then wait for their time or their turn, and do not hold up the new messages after them.
        """
        queues, tries = self._queues, self._backlog.settled.tries
        while self.retries_found < self._retries_found_max:
            if not queue.known and queue.more:
                self._scanner.look_up(queue, KNOWN_MAX)
            if not queue.known or queue.head not in tries:
                return
            offset = queue.known.pop(0)
            self.retries_found += 1
            single = queues.load(single_name(offset))
            if single is None:
                single = self._new_single(queue, offset)
                if until_ms := self._withheld.until_ms(single, offset):
                    self._wait(single, offset, until_ms)
            queues.rest(single)

    def _share_turn(self, queue: Queue, taker: Taker, limit: int, is_new_first: bool) -> list[Offset]:
        """Divide a turn between the singles that are due and the new messages. Each may use what the other leaves."""
        new_share = (limit + is_new_first) // 2
        retries = self._give_due(queue.name, taker, limit - min(new_share, len(queue.known)))
        new = self._split_off(queue, taker, limit - len(retries))
        if queue.known and len(retries) > len(new):
            self._queues.new_first.add(queue.name)
        return retries + new

    def _give_due(self, parent: int, taker: Taker, limit: int) -> list[Offset]:
        due = self._queues.due[parent]
        given: list[Offset] = []
        for _ in range(min(len(due), limit + STEP_QUEUES)):
            if len(given) >= limit:
                break
            if single := self._queues.whose_turn(single_name(due.pop())):
                single.parent = parent
                given += self._give(single, taker, 1)
        if not due:
            del self._queues.due[parent]
        return given

    def _all_new(self, offsets: list[Offset]) -> bool:
        """Return whether these ascending keyless messages have never been delivered, and need not wait."""
        settled, queues, withheld = self._backlog.settled, self._queues, self._withheld
        new_from = max(self._backlog.source.log.start, settled.open_from(), settled.tries.end, withheld.too_old)
        return (
            offsets[0] >= max(new_from, queues.packed.singles_before)
            and (not withheld.settling or withheld.settling.isdisjoint(offsets))
            and (not withheld.pauses or withheld.pauses.keys().isdisjoint(offsets))
            and (len(queues.unpacked) == 1 or queues.unpacked.keys().isdisjoint(map(invert, offsets)))  # no single
            and self._leases.in_flight.keys().isdisjoint(offsets)
        )

    def _split_off(self, queue: Queue, taker: Taker, limit: int) -> list[Offset]:
        offsets, queue.known = queue.known[:limit], queue.known[limit:]
        if offsets and is_keyless(queue.name) and self._all_new(offsets):
            self._leases.lease_run(queue.name, taker, offsets)
            self._backlog.cost += QUEUE_COST * (1 + len(offsets) // RUN_MESSAGES_PER_COST)
            return offsets
        given: list[Offset] = []
        for offset in offsets:
            single = self._queues.load(single_name(offset))
            if single is None:
                given += self._give(self._new_single(queue, offset), taker, 1)
            else:  # the queue has looked this message up twice
                self._queues.rest(single)
        return given

    def _new_single(self, parent: Queue, offset: Offset) -> Queue:
        name = single_name(offset)
        single = self._queues.unpacked[name] = Queue(name, offset + 1, more=False)
        single.known, single.parent = [offset], parent.name
        return single
