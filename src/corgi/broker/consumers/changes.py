"""Deleting and resetting consumer groups, on the coordinator.

Both first revoke each unit with an OWNER command that has no member and the next owner epoch, and then write the change
under that epoch. A concurrent claim makes the change fail, so a unit is never left half changed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain

from corgi.base import errors, levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.settlements import Cause
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.queries import GroupProgress
from corgi.broker.consumers.terms import Term, Terms
from corgi.broker.service.all_of import AllOf, Done
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.standby import check_own_group
from corgi.broker.service.steps import in_steps
from corgi.broker.service.tasks import NoClient
from corgi.state.commands import Owner
from corgi.state.cursors import CheckpointRecord, Cursor, CursorKey, encode_checkpoint
from corgi.state.outcomes import Outcome
from corgi.state.settled import SettledKey, Settlement, encode_settlement

COMMANDS_COST = 3  # step cost of the two commands per unit


def _retriable(done: Done) -> Done:
    """Make fencing errors retryable, since they may come from a late claim of an earlier coordinator."""

    def on_result(error: int, text: str) -> None:
        done(errors.UNSETTLED if error == errors.CONSUMER_FENCED else error, text)

    return on_result


class GroupChanges:
    """Deletes and resets groups that this node coordinates."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, terms: Terms, coordinator: Coordinator, classic: ClassicGroups
    ) -> None:
        self._host = host
        self._router = router
        self._terms = terms
        self._coordinator = coordinator
        self._classic = classic

    def delete(self, name: str, timeout_s: float, done: Done) -> None:
        """Delete a group that has no members, along with its cursors. Raises "not-leader"."""
        self._with_progress(name, lambda places: self._delete(name, places, timeout_s, done), done)

    def delete_if_unused(self, name: str, version: int, deleted: Callable[[], None]) -> None:
        """Delete this version of a group's record, unless the group has members or progress. Raises "not-leader"."""

        def delete(places: GroupProgress) -> None:
            term = self._terms.begun(name)
            group, coordinated = term.groups.get(name), term.classic.get(name)
            native = name in term.saving or (group is not None and (group.members or group.unsaved))
            if not (places or native or (coordinated is not None and (coordinated.occupied or coordinated.busy))):
                self._forget(term, name, version, SUBMIT_TIMEOUT_S, lambda error, _: None if error else deleted())

        self._terms.attend(
            name, NoClient(), lambda _: self._with_progress(name, delete, lambda *_: None), lambda _: None
        )

    def reset(self, name: str, offsets: tuple[tuple[TopicId, int, Offset], ...], timeout_s: float, done: Done) -> None:
        """Set a group's checkpoints. Owners lose the units and get them back afterwards.

        Raises "not-leader", or an error for an unknown partition.
        """
        wanted = [(self._router.to_write(*place[:2]).group, *place) for place in offsets]
        self._with_progress(name, lambda places: self._reset(name, places, wanted, timeout_s, done), done)

    def _with_progress(self, name: str, then: Callable[[GroupProgress], None], done: Done) -> None:
        """Look up the group's cursors and call ``then``. Any error that it raises is passed to ``done``."""
        self._coordinator.query_progress(None, name, then, lambda error: done(error.kind.number, error.message))

    def _delete(self, name: str, places: GroupProgress, timeout_s: float, done: Done) -> None:
        """Raises the errors of ``Coordinator.group``, and "group-not-empty"."""
        group = self._coordinator.group(name, places)
        term = self._terms.of(name)
        if group.members:
            raise CorgiError("group-not-empty", f"the consumer group {name!r} has {len(group.members)} members")
        coordinated = self._classic.find(term, name)
        if coordinated is not None and coordinated.occupied:
            raise CorgiError("group-not-empty", f"Kafka clients are members of the consumer group {name!r}")
        if group.unsaved or name in term.saving or (coordinated is not None and coordinated.busy):
            raise CorgiError("unsettled", f"the last member of {name!r} has just left")
        version = self._terms.version(term, name)  # any later join changes the version
        left = places.cursors()
        settled = places.settled()
        self._check_own(settled)

        def emptied(error: int, text: str) -> None:
            if error:
                done(error, text)
            else:
                term.owners.ended(name)
                self._forget(term, name, version, timeout_s, done)

        count = AllOf(2 * len(left) + len(settled) + 1, _retriable(emptied))

        def end(one: tuple[GroupId, CursorKey, Cursor]) -> int:
            number, key, cursor = one
            owner = Owner(name, key.topic, key.partition, key.slice, cursor.owner_epoch + 1, "")
            term.owners.claim(number, owner, timeout_s, count.add_result)
            batch = encode_checkpoint(key, None, self._host.wall_ms())
            self._append(number, batch, count, timeout_s)
            return COMMANDS_COST

        self._host.submit(term.group, CommandKind.BARRIER, b"", count.ended, timeout_s=timeout_s)
        for where, queues in settled:
            self._append(where, encode_settlement(queues, None, self._host.wall_ms()), count, timeout_s)
        self._host.steps.run(in_steps(left, end))

    def _reset(
        self,
        name: str,
        places: GroupProgress,
        offsets: Sequence[tuple[GroupId, TopicId, int, Offset]],
        timeout_s: float,
        done: Done,
    ) -> None:
        """Raises the errors of ``Coordinator.group``, "group-not-empty" or "unsettled"."""
        group, term = self._coordinator.group(name, places), self._terms.of(name)
        coordinated = self._classic.find(term, name)
        if coordinated is not None and coordinated.occupied:
            text = f"the consumer group {name!r} has Kafka clients as members, which would not notice a reset"
            raise CorgiError("group-not-empty", text, hint="stop them first; they will resume from the new offsets")
        units: list[tuple[GroupId, Unit, Offset]] = []
        sets: list[tuple[GroupId, SettledKey, Offset]] = []
        settling = {key.topic for _, key in places.settled()}
        subscribing = {key.topic for _, key, _ in places.cursors()}
        for number, topic, partition, offset in offsets:
            found = self._router.topics.by_id.get(topic)
            if topic in settling or (topic not in subscribing and found is not None and found.settings.queues):
                sets.append((number, SettledKey(name, topic, partition), offset))
            if topic in subscribing or topic not in settling:
                units += [(number, (topic, partition, slice_), offset) for slice_ in range(max(group.slices, 1))]
        if any(self._host.groups[number].level < levels.LARGE_RETRY_TABLES for number, _, _ in sets):
            if any(key.topic in settling for _, key, _ in sets):
                lowest = min(self._host.groups[number].level for number, _, _ in sets)
                self._host.require_level(lowest, levels.LARGE_RETRY_TABLES, "resetting a consumer group of queues")
            sets = []
        self._check_own([(number, key) for number, key, _ in sets])
        if not group.bar([unit for _, unit, _ in units]):
            raise CorgiError("unsettled", f"partitions of {name!r} are being assigned")
        release = self._coordinator.hold(group)

        def ended(error: int, text: str) -> None:
            group.unbar([unit for _, unit, _ in units])
            release()
            done(error, text)

        count = AllOf(2 * len(units) + len(sets), _retriable(ended))
        epochs = {key: cursor.owner_epoch for _, key, cursor in places.cursors()}

        def begin(one: tuple[GroupId, Unit, Offset]) -> int:
            number, unit, offset = one
            key = CursorKey(name, *unit)
            epoch = max(epochs.get(key, 0), group.owner_epoch(unit)) + 1
            term.owners.claim(number, Owner(name, *unit, epoch, ""), timeout_s, count.add_result)
            record = CheckpointRecord(epoch, "", offset, (), "", True)
            self._append(number, encode_checkpoint(key, record, self._host.wall_ms()), count, timeout_s)
            return COMMANDS_COST

        def reset_set(one: tuple[GroupId, SettledKey, Offset]) -> int:
            number, key, offset = one
            settlement = Settlement(cause=Cause.RESET, reset=offset)
            batch = encode_settlement(key, settlement, self._host.wall_ms(), self._host.meta.level)
            self._append(number, batch, count, timeout_s)
            return COMMANDS_COST

        self._host.steps.run(chain(in_steps(units, begin), in_steps(sets, reset_set)))

    def _check_own(self, sets: Sequence[tuple[GroupId, SettledKey]]) -> None:
        """Raise "topic-mirrored" if a mirror copies one of these settled sets."""
        for number, key in sets:
            if (topic := self._router.topics.by_id.get(key.topic)) is not None:
                check_own_group(self._host.groups[number], key, topic.config)

    def _append(self, number: GroupId, batch: bytes, count: AllOf, timeout_s: float) -> None:
        body = encode_data([(CHECKPOINTS, int(number), batch)])
        self._host.submit(number, CommandKind.DATA, body, count.ended, timeout_s=timeout_s, fence=Unfenced.REQUEST)

    def _forget(self, term: Term, name: str, version: int, timeout_s: float, done: Done) -> None:
        def decided(outcome: Outcome) -> None:
            group = term.groups.get(name)
            if not outcome.error and group is not None and not group.members:
                del term.groups[name]  # if a member has joined since, the record is written again
            if not outcome.error:
                self._classic.drop(term, name)
            done(outcome.error, outcome.detail)

        self._terms.write(term, name, None, version, decided, timeout_s)
