"""The size of a consumer group's record, kept up to date as members come and go, and its limits.

The record has each distinct subscription once. The members together are limited as well, because
a description of the group, and the JoinGroup response for its leader, repeat the subscription of each.
"""

from collections import Counter
from collections.abc import Collection, Hashable
from typing import NamedTuple

from corgi.base.limits import CLIENT_OUTPUT_MAX, MIB
from corgi.core.state.consumers import consumer_groups

MEMBERS_BYTES_MAX = 48 * MIB  # all members of a group, each with a copy of its subscription
HEAD_BYTES = 4096  # of a record, for the fields that describe the group
REFERENCE_BYTES = 8  # of a member's reference to a subscription, and of the subscription's framing

assert MEMBERS_BYTES_MAX < CLIENT_OUTPUT_MAX


class MemberSize[K: Hashable](NamedTuple):
    """A member's bytes with its subscriptions and with only references to them, and the bytes of each of those."""

    full_bytes: int
    own_bytes: int
    subscriptions: dict[K, int]


class RecordSize[K: Hashable]:
    """Upper bounds on the bytes of a group's members: ``full_bytes`` without sharing, and ``shared_bytes`` with it."""

    __slots__ = ("_first", "_users", "full_bytes", "shared_bytes")

    def __init__(self) -> None:
        self._users: Counter[K] = Counter()
        self._first: dict[K, K] = {}
        self.full_bytes = 0
        self.shared_bytes = 0

    @property
    def subscriptions(self) -> Collection[K]:
        """The distinct subscriptions."""
        return self._users.keys()

    def shared(self, subscription: K) -> K:
        """Return an equal subscription that is in use, if there is one. It saves memory, and compares faster."""
        return self._first.get(subscription, subscription)

    def add(self, member: MemberSize[K]) -> None:
        self.full_bytes += member.full_bytes
        self.shared_bytes += member.own_bytes
        for subscription, size in member.subscriptions.items():
            if subscription not in self._users:
                self._first[subscription] = subscription
                self.shared_bytes += size + REFERENCE_BYTES
            self._users[subscription] += 1

    def remove(self, member: MemberSize[K]) -> None:
        self.full_bytes -= member.full_bytes
        self.shared_bytes -= member.own_bytes
        for subscription, size in member.subscriptions.items():
            self._users[subscription] -= 1
            if not self._users[subscription]:
                del self._users[subscription], self._first[subscription]
                self.shared_bytes -= size + REFERENCE_BYTES

    def admits(self, new: MemberSize[K], replaced: MemberSize[K] | None, bytes_max: int) -> bool:
        """Return whether the members stay within ``bytes_max`` in the record, and within their own limit."""
        self.add(new)
        if replaced is not None:
            self.remove(replaced)
        fits = self.shared_bytes <= bytes_max and self.full_bytes <= MEMBERS_BYTES_MAX
        if replaced is not None:
            self.add(replaced)
        self.remove(new)
        return fits


def record_bytes_max() -> int:
    """Return the space for all members in a record."""
    return consumer_groups.GROUP_BYTES_MAX - HEAD_BYTES
