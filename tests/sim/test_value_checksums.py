"""Checksums of values across snapshot installation and restarts, in simulated clusters."""

import pytest
from storage_scene import BUSY, TOPIC, WALL_MS, Scene

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.records import encode_batch
from corgi.broker.service.fence import Unfenced
from corgi.core.log.slots import NO_CHECKSUM

pytestmark = pytest.mark.long


class Outvoted(Scene):
    """The isolated leader ``old`` has voted for a lookalike of the value in ``slot``, and is far behind."""

    def __init__(self) -> None:
        super().__init__(far_slots=20)
        [self.old] = [number for number in self.cluster.members if self.node(number).groups[BUSY].replica.leading]
        self.others = [number for number in self.cluster.members if number != self.old]
        for other in self.others:
            self.cluster.network.block(self.old, other, reset=True)
            self.cluster.network.block(other, self.old)
        for _ in range(4):
            self.call(self.old, self.propose_alone)
            self.run(0.02)
        self.run(3.0)
        self.submit(self.others[0], BUSY, CommandKind.DATA, self.command(b"acknowledged"))
        self.slot = self.log(self.others[0]).entry(0).slot
        assert self.slot in self.node(self.old).groups[BUSY].replica.acceptor.votes
        self.write(self.others[0], 120, trim=False)

    def node(self, number: int):
        return self.cluster.process_of(number).node

    def command(self, text: bytes) -> bytes:
        return encode_data([(TOPIC, 0, encode_batch([(None, text, (), WALL_MS + int(self.world.now * 1000))]))])

    def propose_alone(self) -> None:
        body = self.command(b"never stored")
        self.node(self.old).submit(BUSY, CommandKind.DATA, body, lambda _: None, timeout_s=0.2, fence=Unfenced.REQUEST)

    def damage_both_copies(self) -> None:
        for other in self.others:
            disk = self.cluster.computers[other].disk
            segment, at = divmod(self.node(other).groups[BUSY].slots.position(self.slot) + 70, disk.segment_bytes)
            disk.segments[segment][at] ^= 1
            disk.damaged = True

    def outcome(self, number: int) -> bytes | str:
        found: list[bytes | CorgiError] = []
        self.call(number, lambda: self.node(number).values.read(BUSY, self.slot, found.append))
        self.until(lambda: bool(found))
        return getattr(found[0], "code", found[0])

    def checksums(self) -> set[int]:
        return {self.node(number).groups[BUSY].slots.checksum(self.slot) for number in self.cluster.members}


def test_losing_vote_is_not_served_after_an_installation() -> None:
    scene = Outvoted()
    scene.damage_both_copies()
    scene.cluster.network.blocked.clear()
    scene.until(lambda: bool(scene.node(scene.old).storage.repairs.lost))
    assert {scene.outcome(number) for number in scene.cluster.members} == {"record-lost"}


def test_checksums_survive_an_installation_and_a_restart() -> None:
    scene = Outvoted()
    [checksum] = scene.checksums() - {NO_CHECKSUM}
    scene.cluster.network.blocked.clear()
    scene.until(lambda: scene.equal() and not scene.missing(scene.old))
    for number in scene.cluster.members:
        scene.cluster.kill(number)
        scene.cluster.start(number)
    scene.run(1.0)
    assert scene.checksums() == {checksum}


def test_scrubber_supplies_a_missing_checksum() -> None:
    scene = Scene()
    scene.write(1, 80, trim=False)
    node, slot = scene.cluster.process_of(1).node, scene.log(1).entry(0).slot
    table = node.groups[BUSY].slots
    checksum = table.checksum(slot)
    table.identify(slot, NO_CHECKSUM)
    node.storage.scrubber._rate, node.storage.scrubber.next_at = 2**20, 0.0  # the scene does not scrub
    scene.until(lambda: table.checksum(slot) == checksum)
