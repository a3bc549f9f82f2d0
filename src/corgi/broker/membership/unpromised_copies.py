"""Adding a second voter below feature level 5, where a learner cannot promise to keep its copy.

Announcements and values share one ordered link. A learner that has learned a slot proposed after the leader named it
has therefore received every earlier announcement, and kept its copy. The leader then names it until the change is
decided. Unlike a promise, this fails if the learner gets that slot from a third node, while an announcement is delayed.
"""

from __future__ import annotations

from corgi.base import levels
from corgi.base.ids import GroupId, NodeId, Slot, ballot_node
from corgi.broker.paxos_groups.group import Group


class UnpromisedCopies:
    """Tracks which learners know that their copies are wanted, in the groups that this node leads."""

    def __init__(self) -> None:
        self._named_before: dict[GroupId, Slot] = {}  # the first slot proposed after the learners last changed

    def to_announce(self, group: Group, wanted: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        """Return the learners of the announcement that is about to be sent."""
        last, tenure = group.announced, group.replica.tenure
        if tenure is None or not _applies(group):
            return wanted
        own = last is not None and ballot_node(last.ballot) == group.replica.me and len(last.members.nodes) == 1
        if last is not None and own and (tenure.changing or tenure.change is not None):
            return last.learners
        if last is None or not own or last.learners != wanted:
            self._named_before[group.id] = tenure.next_slot
        return wanted

    def confirm(self, group: Group, node: NodeId, prefix: Slot) -> bool:
        """Return whether a learner with this chosen prefix keeps its copy. An idle group gets a slot to prove it."""
        last, tenure = group.announced, group.replica.tenure
        if last is None or tenure is None or not _applies(group):
            return True
        slot = self._named_before.get(group.id)
        if slot is None or last.ballot != tenure.ballot or node not in last.learners:
            return False
        if tenure.next_slot <= slot:
            group.replica.prepare_fresh_ballot()
        return prefix >= slot


def _applies(group: Group) -> bool:
    return group.machine.level < levels.PROMISED_COPIES and len(group.replica.members.nodes) == 1
