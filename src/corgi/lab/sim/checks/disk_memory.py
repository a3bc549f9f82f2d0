"""The checks' own record of what is durable on one disk, independent of the node's view."""

from corgi.base.ids import Ballot, GroupId, NodeId, Slot


class DiskMemory:
    """The promises, votes and recoveries in a disk's records."""

    __slots__ = (
        "excused",
        "faulty",
        "given_up",
        "known",
        "marks",
        "past",
        "promised",
        "recoveries",
        "superseded",
        "sworn",
        "votes",
        "written",
    )

    def __init__(self) -> None:
        self.marks: dict[NodeId, int] = {}  # the durable log position of each peer, as recorded on this disk
        self.past: set[tuple[GroupId, Slot, Ballot]] = set()  # votes that a recovery has superseded
        self.promised: dict[GroupId, Ballot] = {}  # by any record
        self.written: dict[GroupId, Ballot] = {}  # by promises and votes; a segment's state record may be ahead of them
        self.votes: set[tuple[GroupId, Slot, Ballot]] = set()
        self.faulty: set[tuple[GroupId, Slot, Ballot]] = set()  # the votes whose values are damaged
        self.given_up: set[tuple[GroupId, Slot, Ballot]] = set()  # losses that the operator accepted
        self.known: dict[GroupId, Slot] = {}  # the last slot recorded as chosen
        self.sworn: dict[GroupId, Ballot] = {}  # by promises
        self.recoveries = 0  # completed recoveries
        self.superseded: set[tuple[GroupId, Slot, Ballot]] = set()  # votes that the running recovery will supersede
        # synced by this process, but a restart need not find them
        self.excused: set[tuple[GroupId, Slot, Ballot]] = set()

    def lacks(self, other: DiskMemory) -> bool:
        """Return whether ``other`` has a vote or promise that this disk lacks."""
        promised = any(self.promised.get(group, 0) < ballot for group, ballot in other.promised.items())
        return promised or not other.votes <= self.votes

    def copy(self) -> DiskMemory:
        """Return a copy for a disk image."""
        other = DiskMemory()
        other.marks = dict(self.marks)
        other.promised = dict(self.promised)
        other.written = dict(self.written)
        other.known = dict(self.known)
        other.sworn = dict(self.sworn)
        other.votes = set(self.votes)
        other.faulty = set(self.faulty)
        other.past = set(self.past)
        other.superseded = set(self.superseded)
        return other
