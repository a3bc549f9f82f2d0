"""The pairs of a member's units: one of a source topic, and the same partition and slice of its retry topic (ADR 106).

The coordinator gives both to one member. A retried letter runs only while that member has the source unit, and the
source unit is handed over only after the letter's outcome is committed. So no other member works on its key meanwhile.
"""

from collections.abc import Callable, Mapping

from corgi.base.topics.part_names import retry_topic
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.wire.group_messages import Unit


class RetryUnits:
    """``are_ordered`` is set by a consumer whose handlers never overlap for a key."""

    def __init__(self, units: Mapping[Unit, AssignedUnit], options: Callable[[], ConsumeOptions]) -> None:
        self.are_ordered = False
        self._units = units
        self._options = options
        self._retry_topics: dict[str, str] = {}

    def retry_topic_of(self, unit: AssignedUnit) -> str:
        """Return the name that both units of a pair have in common."""
        if unit.topic not in self._retry_topics:
            options = self._options()
            name = unit.topic if unit.topic in options.optional else retry_topic(unit.topic, options.member.group)
            self._retry_topics[unit.topic] = self._retry_topics[name] = name
        return self._retry_topics[unit.topic]

    def is_retry(self, unit: AssignedUnit) -> bool:
        return self.retry_topic_of(unit) == unit.topic

    def partner_of(self, unit: AssignedUnit) -> AssignedUnit | None:
        """Return the other unit of the pair, if this member has it and must keep the two apart."""
        if not (self.are_ordered and self._options().optional):
            return None
        name = self.retry_topic_of(unit)
        same_place = [one for one in self._units.values() if one.key[1:] == unit.key[1:] and one.topic != unit.topic]
        return next((one for one in same_place if self.retry_topic_of(one) == name), None)

    def may_run(self, unit: AssignedUnit) -> bool:
        """Return False for a retry unit whose source unit is elsewhere, or on its way."""
        return not self.is_retry(unit) or ((source := self.partner_of(unit)) is not None and source.may_begin())
