"""Fetching ahead for a member that acknowledges and fetches in separate requests, as librdkafka does.

Each of those requests would wait for a slot of its own. While such a member works off a backlog, the node follows its
acknowledgement with a fetch on its behalf, so that both are written in one slot. The member's next fetch collects the
result without a write. Anything else returns the messages, which costs them no delivery.

Invariant: a member collects only messages that a new fetch could have returned, under locks of the full duration.
"""

from collections.abc import Collection, Sequence

from corgi.base.jobs.queue_controls import NO_CONTROLS
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.queues.shares.sessions import Exchange, SharePart, ShareRequest, ShareSession

HOLD_S = 0.1  # from an acknowledgement to the next fetch; the locks are longer by this time


class Prefetcher:
    """The fetches on behalf of one session. ``pending`` is the one that has been neither collected nor returned."""

    __slots__ = ("_acknowledged_at", "_is_prompt", "_leasing", "_model", "_session", "pending")

    def __init__(self, session: ShareSession, leasing: Leasing) -> None:
        self.pending: Exchange | None = None
        self._session = session
        self._leasing = leasing
        self._acknowledged_at: float | None = None  # if the last request was only an acknowledgement
        self._is_prompt = False  # the last such request was followed by a fetch within HOLD_S
        self._model: ShareRequest | None = None  # the last fetch, if the next one will probably be like it

    def is_overdue(self, now: float) -> bool:
        return self._acknowledged_at is None or now > self._acknowledged_at + HOLD_S

    def requested(self, request: ShareRequest, now: float) -> bool:
        """Record a member's request. Return whether it may collect: it only fetches, soon after an acknowledgement."""
        if self._acknowledged_at is None:
            return False
        changes = request.forgotten or any(part.acknowledgements for part in request.parts)
        self._is_prompt = request.fetch and request.epoch > 0 and not changes and not self.is_overdue(now)
        self._acknowledged_at = None
        return self._is_prompt

    def begin(self, now: float) -> Exchange | None:
        """Record an acknowledgement, and return the fetch that should follow it, if any."""
        session, model, self._model = self._session, self._model, None
        self._acknowledged_at = now
        if model is None or session.fetching or any(share.unsent for share in session.shares.values()):
            return None
        self.pending = Exchange(session.client, session, model._replace(parts=(), wait_s=0.0), _ignore)
        self.pending.extra_lock_s = HOLD_S
        return self.pending

    def collect(self, exchange: Exchange) -> bool:
        """Make the pending messages the result of a prompt fetch. Return False if they cannot be."""
        ahead, request = self.pending, exchange.request
        if ahead is None or not ahead.ended or not _are_plain(ahead.parts.values()):
            return False
        if request.records_max < ahead.request.records_max or request.bytes_max < ahead.request.bytes_max:
            return False
        for key, part in ahead.parts.items():
            part.requested = key in exchange.parts
        exchange.parts |= ahead.parts
        self.pending = None
        return True

    def fetched(self, exchange: Exchange) -> None:
        """Learn from the result of a member's fetch whether it has a backlog."""
        filled = [part for part in exchange.parts.values() if part.acquired]
        is_full = sum([len(part.read) for part in filled]) >= exchange.request.records_max
        self._model = exchange.request if self._is_prompt and is_full and _are_plain(filled) else None

    def give_back(self) -> None:
        """Return the pending messages, which must not be waiting for the disk."""
        ahead, self.pending = self.pending, None
        for part in ahead.parts.values() if ahead else ():
            share = part.share
            if share is not None and not share.ended and (offsets := share.leased_among(part.read)):
                self._leasing.refund(share.at, offsets)


def _are_plain(parts: Collection[SharePart]) -> bool:
    """Return whether there are messages, all still leased, and no control or expiry could withhold them."""
    return bool(parts) and all(map(_is_plain, parts))


def _is_plain(part: SharePart) -> bool:
    share = part.share
    if share is None or share.ended or part.error or not part.acquired:
        return False
    dispatch, index, first = share.at.dispatch, share.at.part.index, part.read[0]
    return (
        dispatch.settled.controls == NO_CONTROLS
        and first >= dispatch.withheld.too_old
        and not (index is not None and index.may_expire(first, part.read[-1] + 1))
        and not dispatch.settled.has_any(part.read)
        and dispatch.withheld.settling.isdisjoint(part.read)
        and share.at.timed.holds_all(share.holder, part.read)
    )


def _ignore(_parts: Sequence[SharePart]) -> None:
    """The result stays in the exchange."""
