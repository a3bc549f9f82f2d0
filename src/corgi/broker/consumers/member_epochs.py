"""Member epochs of Kafka's consumer protocol (KIP-848): what a member was assigned, and which units it may hold.

Native members identify an assignment by its serial and each unit by its owner epoch. Kafka's members only have a member
epoch and partitions. So every assignment sent to a member gets a new member epoch, counted up from the one that the
member reports. None of this is stored: a new coordinator continues from the members' reports.

Invariant: a unit leaves the set that a member may hold only when the member has seen the revocation and reported the
release, or when the response that assigned it was lost. A unit that was taken from the member is revoked before it is
assigned again, so the member always resumes from the checkpoint.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.broker.consumers.assignment import Unit

UNKNOWN = 1  # a serial that is neither an assignment's nor a new member's
NO_OWNER_EPOCH = -1  # an owner epoch that no cursor has
EPOCHS_PER_GROUP_EPOCH = 1_024  # a change of members causes only a few assignments
FIRST_EPOCH_LIMIT = 2**30  # epochs are signed 32-bit numbers


class _Held(NamedTuple):
    """A unit's owner epoch, and the first member epoch in which the member may have learned of it."""

    owner_epoch: int
    since: int


class MemberEpochs:
    """The epochs of one member.

    ``epoch`` is the last one sent, and ``host`` is the member's address. ``changes`` counts the changes to the units
    that it may hold, and ``known`` says how many of them the group has seen.
    """

    __slots__ = (
        "_acknowledged",
        "_assignment",
        "_confirmed",
        "_held",
        "_sent",
        "_sent_at",
        "_serial",
        "changes",
        "epoch",
        "host",
        "known",
    )  # fmt: skip

    def __init__(self, epoch: int, held: Mapping[Unit, int], host: str = "") -> None:
        """``epoch`` is the one that the member reports. ``held`` maps its units to their owner epochs."""
        self.epoch = self._confirmed = epoch
        self.host = host
        self.changes, self.known = 1, 0
        self._held = {unit: _Held(owner, epoch) for unit, owner in held.items()}
        self._assignment: Mapping[Unit, int] = {}
        self._serial = 0  # of that assignment
        self._sent: Mapping[Unit, int] = {}  # the part of the assignment that was sent
        self._sent_at = 0.0
        self._acknowledged = False  # whether the member has since reported what it holds

    @property
    def held(self) -> Iterable[Unit]:
        """The units that the member may hold."""
        return self._held.keys()

    def joined(self, group_epoch: int) -> None:
        """Skip the epochs of earlier memberships: a client keeps its id, and its transactions may still name them."""
        self.epoch = max(self.epoch, group_epoch * EPOCHS_PER_GROUP_EPOCH % FIRST_EPOCH_LIMIT)

    def heard(self, epoch: int, owned: Collection[Unit] | None, now: float, patience_s: float) -> int:
        """Process a heartbeat. Return the serial of the assignment that the member knows, or UNKNOWN.

        Some clients do not acknowledge an assignment that changes nothing for them, so it counts as acknowledged after
        ``patience_s``. Raises "member-epoch-over".
        """
        self.check(epoch)
        self._confirmed = epoch
        if epoch < self.epoch:  # the responses since that epoch were lost
            self._keep({unit for unit, held in self._held.items() if held.since <= epoch})
            return UNKNOWN
        late = not self._acknowledged and now >= self._sent_at + patience_s
        if self._serial and (owned is not None or late):
            units = set(owned or ())
            self._acknowledged = late or self._sent.keys() <= units
            self._keep(self._sent.keys() | units)
        return self._serial or UNKNOWN

    def next_assignment(
        self, serial: int, assignment: Mapping[Unit, int] | None, now: float
    ) -> tuple[Unit, ...] | None:
        """Return the units to send with ``epoch``, or None if the member has acknowledged them already.

        ``assignment`` maps units to owner epochs, and is None if it is unchanged.
        """
        if assignment is not None:
            self._assignment = assignment
        elif self._acknowledged and len(self._sent) == len(self._assignment):
            return None
        sent = {
            unit: owner
            for unit, owner in self._assignment.items()
            if unit not in self._held or self._held[unit].owner_epoch == owner
        }
        if serial != self._serial or sent != self._sent:
            self.epoch += 1
            self._serial, self._sent, self._sent_at = serial, sent, now
            self._acknowledged = False
        for unit in sent.keys() - self._held.keys():
            self._held[unit] = _Held(sent[unit], self.epoch)
            self.changes += 1
        return None if self._acknowledged else tuple(sorted(sent))

    def check(self, epoch: int, unit: Unit | None = None) -> None:
        """Raise "member-epoch-over" unless this is the current epoch, or an earlier one that is still valid.

        A commit for a held ``unit`` may name any epoch since the member got it (KIP-1251).
        """
        oldest = self._held[unit].since if unit in self._held else self._confirmed
        if not oldest <= epoch <= self.epoch:
            raise CorgiError("member-epoch-over", f"the member's epoch is {self.epoch}, not {epoch}")

    def holds(self, unit: Unit, owner_epoch: int) -> bool:
        """Return whether the member may hold the unit under this owner epoch."""
        held = self._held.get(unit)
        return held is not None and held.owner_epoch == owner_epoch

    def _keep(self, units: Collection[Unit]) -> None:
        """Forget all held units except these."""
        for unit in [unit for unit in self._held if unit not in units]:
            del self._held[unit]
            self.changes += 1
