"""The pending responses of a classic group: held until its record is saved, or until the end of the iteration.

No response is sent in the middle of a state change, because the client's next request may arrive at once.

Invariant: each callback is called exactly once, by ``release`` or by ``fail``.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from corgi.broker.consumers.classic.member import Joined, Member, OnJoined, OnSynced, Synced


class _Response(NamedTuple):
    """``send`` is called once ``revision`` of the record is saved and, with ``transfers``, the units have moved."""

    revision: int
    transfers: bool
    member: Member | None
    send: Callable[[], None]
    refuse: Callable[[int], None]


class PendingResponses:
    """The pending responses of one group."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: list[_Response] = []

    def joined(self, revision: int, member: Member, done: OnJoined, joined: Joined) -> None:
        """Queue a JoinGroup response, which may reveal its generation only once the record is saved."""

        def refuse(error: int) -> None:
            done(Joined(error, joined.member))

        member.answers += 1
        self._waiting.append(_Response(revision, False, member, lambda: done(joined), refuse))

    def synced(self, revision: int, member: Member, done: OnSynced, synced: Synced, *, transferring: bool) -> None:
        """Queue a SyncGroup response. It waits for the record and, while ``transferring``, for the transfers."""

        def refuse(error: int) -> None:
            done(Synced(error))

        member.answers += 1
        self._waiting.append(_Response(revision, transferring, member, lambda: done(synced), refuse))

    def refuse_join(self, done: OnJoined, error: int, name: str) -> None:
        def refuse(error: int) -> None:
            done(Joined(error, name))

        self._waiting.append(_Response(0, False, None, lambda: refuse(error), refuse))

    def refuse_sync(self, done: OnSynced, error: int) -> None:
        def refuse(error: int) -> None:
            done(Synced(error))

        self._waiting.append(_Response(0, False, None, lambda: refuse(error), refuse))

    def withdraw_assignment(self, member: Member, error: int) -> None:
        """Replace a member's SyncGroup responses that wait for transfers by an error."""
        self._waiting = [
            _Response(0, False, member, partial(one.refuse, error), one.refuse)
            if one.member is member and one.transfers
            else one
            for one in self._waiting
        ]

    def release(self, saved: int, now: float, *, transferring: bool) -> list[Member]:
        """Send the responses that are ready. Return the members whose session timers restart."""
        ready: list[_Response] = []
        waiting: list[_Response] = []
        for one in self._waiting:
            waits = one.revision > saved or (one.transfers and transferring)
            (waiting if waits else ready).append(one)
        self._waiting = waiting
        members = [one.member for one in ready if one.member is not None]
        for member in members:
            member.answers -= 1
            member.heard_at = now
        for one in ready:
            one.send()
        return members

    def fail(self, error: int) -> None:
        """Answer all pending requests with an error."""
        waiting, self._waiting = self._waiting, []
        for one in waiting:
            one.refuse(error)
