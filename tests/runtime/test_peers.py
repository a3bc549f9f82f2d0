"""Peer links over real loopback sockets: handshake, rejection, failure and reconnection."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from net_world import CLUSTER, HOST, Probe, Witness, options

from corgi.base import levels
from corgi.base.cluster.gossip import Kind, Packet
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import MIB, NODES_MAX
from corgi.broker.options import NodeOptions
from corgi.core.paxos.catalog import PEER_VERSION, PEER_VERSION_MIN
from corgi.core.paxos.messages import Accept, Commit, PeerMessage
from corgi.core.paxos.node_messages import Gossip, Heartbeat, HeartbeatReply, PeerHello
from corgi.server.runtime import peer_dialer
from corgi.server.runtime import peers as peers_module
from corgi.server.runtime.connection import TCP_THIN_LINEAR_TIMEOUTS
from corgi.server.runtime.handshake import BEAT, DATA, check_hello, make_hello
from corgi.server.runtime.net import Listener
from corgi.server.runtime.peer_dialer import PeerDialer
from corgi.server.runtime.peer_end import PeerEnd
from corgi.server.runtime.peers import SILENT_WATCHES, Peers
from corgi.server.runtime.platform import raise_file_limit
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import encode_frame
from corgi.wire.messages import ErrorReply
from corgi.wire.receiver import Scratch
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

BEATS = Heartbeat(1, 0, 0, 0, ())
COMMIT = Commit(GroupId(1), Ballot(65537), Slot(9))


def accept(slot: int) -> Accept:
    return Accept(GroupId(1), Ballot(65537), Slot(slot), Slot(0))


class Machine:
    """The sockets of one node, with an event recorder in place of the node."""

    def __init__(self, node_options: NodeOptions) -> None:
        self.options = node_options
        self.events = Witness()
        turn = Turn(asyncio.get_running_loop(), lambda: None)
        scratch = Scratch()
        self.peers = Peers(self.events, turn, scratch, node_options)
        self.listener = Listener(
            self.events, self.peers, turn, scratch, cluster=node_options.cluster, node=node_options.node
        )
        self.port = 0

    async def listen(self, port: int = 0) -> int:
        self.port = await self.listener.bind(HOST, port)
        await self.listener.listen()
        return self.port

    async def close(self) -> None:
        await self.listener.close()
        await self.peers.close()

    def kill(self) -> None:
        """Close all sockets at once, as the death of the process would."""
        self.listener.abort()
        self.peers.abort()

    def up(self, *others: int) -> bool:
        links = {link.peer: link for link in self.peers.statistics()}
        return all(links[NodeId(peer)].data and links[NodeId(peer)].beat for peer in others)


@asynccontextmanager
async def cluster(*all_options: NodeOptions) -> AsyncIterator[dict[int, Machine]]:
    machines = {int(each.node): Machine(each) for each in all_options}
    addresses = {NodeId(node): (HOST, await machine.listen()) for node, machine in machines.items()}
    try:
        for machine in machines.values():
            machine.peers.start(addresses)
        yield machines
    finally:
        for machine in machines.values():
            await machine.close()


async def test_every_pair_has_data_and_beat_links_and_messages_keep_their_order() -> None:
    async with cluster(options(1), options(2), options(3)) as machines:
        await eventually(lambda: all(m.up(*({1, 2, 3} - {n})) for n, m in machines.items()))
        assert all(
            sorted(m.events.events) == sorted(("connected", n) for n in {1, 2, 3} - {i}) for i, m in machines.items()
        )
        assert machines[1].events.incarnations == {2: b"\x02" * 16, 3: b"\x03" * 16}
        value = bytes(range(256)) * 8192
        for slot in range(5):
            machines[1].peers.send(NodeId(2), accept(slot), value[: slot * 500_000])
            machines[3].peers.send(NodeId(2), COMMIT)
        machines[1].peers.beat(NodeId(3), BEATS)
        machines[3].peers.beat(NodeId(1), BEATS)
        await eventually(lambda: len(machines[2].events.messages) == 10)
        await eventually(lambda: machines[3].events.beats and machines[1].events.beats)
        from_one = [m for m in machines[2].events.messages if m[0] == 1]
        assert from_one == [(1, accept(slot), value[: slot * 500_000]) for slot in range(5)]
        assert [m for m in machines[2].events.messages if m[0] == 3] == [(3, COMMIT, b"")] * 5
        assert machines[3].events.beats == [(1, BEATS)]


async def test_both_ends_of_a_link_count_the_same_bytes() -> None:
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        sender, receiver = machines[1].peers, machines[2].peers
        for slot in range(8):
            sender.send(NodeId(2), accept(slot), bytes(2 * MIB))
        await eventually(lambda: len(machines[2].events.messages) == 8)
        assert receiver.bytes_received(NodeId(1)) == sender.bytes_queued(NodeId(2)) > 16 * MIB
        machines[2].kill()
        await eventually(lambda: not sender.statistics()[0].data)
        assert (sender.bytes_queued(NodeId(2)), sender.is_reading(NodeId(2))) == (0, False)


async def test_a_node_keeps_its_links_to_the_most_nodes_that_a_cluster_has() -> None:
    raise_file_limit()
    last, others = NODES_MAX, range(1, NODES_MAX)
    async with cluster(options(last, (*others, last)), *[options(node, (node, last)) for node in others]) as machines:
        await eventually(lambda: machines[last].up(*others))

        def all_have_heard() -> bool:
            """Repeat the heartbeat, as a node does, because a link may time out and return on a busy machine."""
            silent = [node for node in others if not machines[node].events.beats]
            for node in silent:
                machines[last].peers.beat(NodeId(node), BEATS)
            return not silent

        await eventually(all_have_heard)


async def test_nothing_is_buffered_for_a_disconnected_peer() -> None:
    async with cluster(options(3)) as machines:
        machines[3].peers.send(NodeId(2), COMMIT)
        machines[3].peers.beat(NodeId(2), BEATS)
        (_, link) = machines[3].peers.statistics()
        assert (link.dropped, link.output_bytes, link.data) == (1, 0, False)


@pytest.mark.parametrize("victim", [1, 2])
async def test_a_dead_node_is_known_at_once_and_found_again(victim: int) -> None:
    survivor = 3 - victim
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        lived = machines[survivor].events
        machines[victim].kill()
        await eventually(lambda: lived.events[-1] == ("lost", victim))
        await machines[victim].close()
        reborn = Machine(options(victim, (1, 2), boot=2))
        machines[victim + 10] = reborn
        await reborn.listen(machines[victim].port)
        reborn.peers.start({NodeId(survivor): (HOST, machines[survivor].port)})
        await eventually(lambda: reborn.up(survivor) and machines[survivor].up(victim))
        assert lived.events == [("connected", victim), ("lost", victim), ("connected", victim)]


async def test_a_broken_link_is_redialled_after_the_shortest_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = []

    async def sleep(seconds: float, real=asyncio.sleep) -> None:
        if asyncio.current_task().get_coro().__name__ == "_dial":
            pauses.append(seconds)
        await real(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        for _ in range(5):  # the pause does not grow
            await eventually(lambda: machines[1].up(2) and machines[2].up(1))
            pauses.clear()
            machines[2].peers._data[NodeId(1)].connection.abort()
            await eventually(lambda: pauses)
            assert pauses[0] < 0.005
        assert ("lost", 1) in machines[2].events.events


async def test_a_broken_heartbeat_link_is_no_lost_node() -> None:
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        broken = machines[1].peers._beat[NodeId(2)]
        broken.connection.abort()
        await eventually(lambda: machines[1].peers._beat.get(NodeId(2), broken) is not broken)
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        assert machines[1].events.events == [("connected", 2)]
        assert machines[2].events.events == [("connected", 1)]


async def test_a_new_connection_of_a_node_replaces_its_old_one() -> None:
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        await eventually(lambda: machines[2].up(1))
        again = Machine(options(1, (1, 2)))
        machines[11] = again
        again.peers.start({NodeId(2): (HOST, machines[2].port)})
        await eventually(lambda: len(machines[2].events.events) >= 3)
        assert machines[2].events.events[:3] == [("connected", 1), ("lost", 1), ("connected", 1)]


@pytest.mark.parametrize("node", [1, 2], ids=["dials", "knocks"])
async def test_a_second_process_of_a_node_is_refused(node: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "WATCH_S", 0.02)
    async with cluster(*[options(each, (1, 2), level=levels.NEWEST) for each in (1, 2)]) as machines:
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        refusals: list[CorgiError] = []
        copy = machines[11] = Machine(options(node, (1, 2), boot=2, level=levels.NEWEST))
        copy.peers.displaced = refusals.append
        copy.peers.start({NodeId(each): (HOST, machines[each].port) for each in (1, 2)})
        await eventually(lambda: refusals)
        assert refusals[0].code == "node-id-in-use"
        assert copy.events.events == []
        assert machines[3 - node].events.events == [("connected", node)]


@pytest.mark.parametrize("purposes", [(DATA, BEAT), (DATA,)], ids=str)
async def test_a_restarted_node_is_taken_although_its_old_links_never_closed(
    purposes: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers_module, "WATCH_S", 0.005)
    async with cluster(options(3, (2, 3), level=levels.NEWEST)) as machines:
        old = [await dial(machines[3], encode_frame(PeerHello.TYPE, hello(purpose=each), 0, 0)) for each in purposes]
        await eventually(lambda: machines[3].peers.statistics()[0].connects == len(old))
        again = machines[2] = Machine(options(2, (2, 3), boot=2))
        refusals: list[CorgiError] = []
        again.peers.displaced = refusals.append
        again.peers.start({NodeId(3): (HOST, machines[3].port)})
        await eventually(lambda: again.up(3))
        assert refusals == []
        assert machines[3].events.events == [("connected", 2), ("lost", 2), ("connected", 2)]
        for probe in old:
            await probe.close()


REFUSALS = [
    (options(2, cluster=b"y" * 16), "wrong-cluster"),
    (options(2, groups=5), "invalid-configuration"),
    (options(2, memory_groups=2), "invalid-configuration"),
    (options(2, (2, 4)), "invalid-configuration"),
    (options(3), "invalid-configuration"),  # node 3 answers where node 2 is expected
]


@pytest.mark.parametrize(("other", "code"), REFUSALS, ids=["cluster", "groups", "memory groups", "stranger", "another"])
async def test_mismatched_peer_is_refused_and_logged_once(
    other: NodeOptions, code: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_dialer, "REFUSED_RETRY_S", 0.005)
    caplog.set_level(logging.WARNING)
    one, two = Machine(options(1, (1, 2))), Machine(other)
    try:
        port = await two.listen()
        one.peers.start({NodeId(2): (HOST, port)})
        await eventually(lambda: two.listener.statistics().accepted >= 8)
        assert one.events.events == []
        assert two.events.events == [] or other.node == 3  # node 3 knows node 1, which dialled the wrong address
        assert code in caplog.text
        told = [record.getMessage() for record in caplog.records]
        assert len(told) == len(set(told)) <= 4
    finally:
        await one.close()
        await two.close()


def hello(**changes: object) -> PeerHello:
    said = {
        "version_min": PEER_VERSION_MIN, "version_max": PEER_VERSION, "cluster": CLUSTER, "node": NodeId(2),
        "incarnation": bytes(16), "boot": 1, "purpose": DATA, "groups": 4,
    }  # fmt: skip
    return PeerHello(**{**said, **changes})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"version_min": PEER_VERSION + 1, "version_max": PEER_VERSION + 2}, "unsupported-version"),
        ({"version_max": 0}, "unsupported-version"),
        ({"cluster": b""}, "wrong-cluster"),
        ({"node": NodeId(1)}, "invalid-configuration"),
        ({"node": NodeId(9)}, "invalid-configuration"),
        ({"node": NodeId(-1)}, "invalid-configuration"),
        ({"groups": 8}, "invalid-configuration"),
        ({"memory_groups": 2}, "node 1 has 0 memory groups, node 2 has 2"),
        ({"purpose": "sightseeing"}, "malformed-frame"),
        ({"incarnation": b""}, "malformed-frame"),
    ],
    ids=str,
)
def test_invalid_hellos_are_refused(changes: dict[str, object], code: str) -> None:
    assert check_hello(options(1), hello()) == PEER_VERSION
    with pytest.raises(CorgiError, match=code):
        check_hello(options(1), hello(**changes))


async def test_a_node_of_an_older_release_is_spoken_to_in_its_version() -> None:
    assert check_hello(options(1), hello(version_max=PEER_VERSION_MIN)) == PEER_VERSION_MIN
    async with cluster(options(3, (2, 3))) as machines:
        probe = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(version_max=PEER_VERSION_MIN), 0, 0))
        await eventually(lambda: machines[3].events.versions == {2: PEER_VERSION_MIN})
        probe.writer.close()


def test_dialler_checks_the_node_id_and_link_purpose() -> None:
    assert make_hello(options(2), BEAT).purpose == BEAT
    with pytest.raises(CorgiError, match="node 3 is answered by node 2"):
        check_hello(options(1), hello(), expected=NodeId(3))
    with pytest.raises(CorgiError, match="malformed-frame"):
        check_hello(options(1), hello(), purpose=BEAT)


async def dial(machine: Machine, *frames: bytes) -> Probe:
    probe = await Probe.connect(machine.port, hello=False)
    probe.writer.writelines(frames)
    return probe


@pytest.mark.parametrize(
    "frame",
    [
        encode_frame(68, COMMIT, 0, 0),
        encode_frame(63, COMMIT, 0, 0),
        encode_frame(PeerHello.TYPE, hello(), 0, 0),
        b"\xff" * 64,
    ],
    ids=["wrong-header", "no-peer-message", "second-hello", "garbage"],
)
async def test_malformed_peer_frame_closes_the_link(frame: bytes) -> None:
    async with cluster(options(3, (2, 3))) as machines:
        probe = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(), 0, 0), frame)
        said = await probe.rest()
        assert said[12] == PeerHello.TYPE
        assert ErrorReply.TYPE in said[24:]
        probe.writer.close()
        await eventually(lambda: machines[3].events.events == [("connected", 2), ("lost", 2)])


async def test_rejected_message_closes_the_link() -> None:
    async with cluster(options(3, (2, 3))) as machines:

        def reject(peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
            raise CorgiError("malformed-frame", "no such group")

        machines[3].events.peer_message = reject  # type: ignore[method-assign]
        probe = await dial(
            machines[3], encode_frame(PeerHello.TYPE, hello(), 0, 0), encode_frame(Commit.TYPE, COMMIT, 0, 0)
        )
        assert b"no such group" in await probe.rest()
        probe.writer.close()
        await eventually(lambda: machines[3].events.events == [("connected", 2), ("lost", 2)])


async def test_burst_does_not_close_the_link_to_a_reading_peer() -> None:
    value = b"v" * (8 * MIB)
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        await eventually(lambda: machines[1].up(2) and machines[2].up(1))
        for slot in range(10):
            machines[1].peers.send(NodeId(2), accept(slot), value)
        heard = machines[2].events
        await eventually(lambda: len(heard.messages) == 10)
        assert [(message, len(payload)) for _, message, payload in heard.messages] == [
            (accept(slot), len(value)) for slot in range(10)
        ]
        assert heard.events == [("connected", 1)]
        assert machines[1].events.events == [("connected", 2)]


async def test_a_node_that_reads_nothing_for_long_loses_its_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """A check does not count as a stall if the link has no pending data, or if the peer has read some of it."""
    monkeypatch.setattr(peers_module, "WATCH_S", 0.005)
    async with cluster(options(3, (2, 3))) as machines:
        probe = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(), 0, 0))
        await eventually(lambda: machines[3].events.events)
        end = machines[3].peers._data[NodeId(2)]
        looks = []
        look = end.count_stalls
        monkeypatch.setattr(PeerEnd, "count_stalls", lambda _: looks.append(look()) or looks[-1])
        await eventually(lambda: len(looks) > 2 * SILENT_WATCHES)
        assert not any(looks)
        probe.writer.transport.pause_reading()  # type: ignore[attr-defined]
        machines[3].peers.send(NodeId(2), accept(1), b"v" * (16 * MIB))
        await eventually(lambda: ("lost", 2) in machines[3].events.events)
        assert looks[-SILENT_WATCHES - 1 :] == list(range(1, SILENT_WATCHES + 2))
        await probe.close()


async def test_beats_do_not_wait_behind_data_that_is_not_read() -> None:
    async with cluster(options(3, (2, 3))) as machines:
        data = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(), 0, 0))
        data.writer.transport.pause_reading()  # type: ignore[attr-defined]
        beat = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(purpose=BEAT), 0, 0))
        await eventually(lambda: machines[3].up(2))
        for _ in range(8):
            machines[3].peers.send(NodeId(2), accept(1), b"v" * (4 * MIB))
        machines[3].peers.beat(NodeId(2), BEATS)
        async with asyncio.timeout(PATIENCE_S):
            said = await beat.reader.readuntil(encode_frame(Heartbeat.TYPE, BEATS, 0, 0))
        assert said
        await data.close()
        await beat.close()


@pytest.mark.parametrize("asking", [BEATS, Gossip(Packet(Kind.PING, 0), 0, 0, False)], ids=["heartbeat", "ping"])
async def test_silence_on_the_heartbeat_link_cuts_both(asking: PeerMessage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "WATCH_S", 0.005)
    async with cluster(options(3, (2, 3))) as machines:
        data = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(), 0, 0))
        beat = await dial(machines[3], encode_frame(PeerHello.TYPE, hello(purpose=BEAT), 0, 0))
        await eventually(lambda: machines[3].up(2))
        looks: list[None] = []
        monkeypatch.setattr(PeerEnd, "count_stalls", lambda _: looks.append(None) or 0)
        machines[3].peers.beat(NodeId(2), HeartbeatReply(1, 0, 0, 0, ()))
        await eventually(lambda: len(looks) > 2 * SILENT_WATCHES)
        assert machines[3].up(2), "a peer may be silent if no reply is expected"
        machines[3].peers.beat(NodeId(2), asking)
        await eventually(lambda: ("lost", 2) in machines[3].events.events)
        assert not machines[3].peers._beat
        await data.close()
        await beat.close()


async def test_unreachable_address_is_redialled(monkeypatch: pytest.MonkeyPatch) -> None:
    empty = Machine(options(2, (1, 2)))
    port = await empty.listen()
    await empty.close()
    one, two = Machine(options(1, (1, 2))), Machine(options(2, (1, 2)))
    attempts = []

    async def reach(*arguments: object, real=PeerDialer._reach) -> object:
        attempts.append(await real(*arguments))
        return attempts[-1]

    monkeypatch.setattr(PeerDialer, "_reach", reach)
    try:
        one.peers.start({NodeId(2): (HOST, port)})
        await eventually(lambda: len(attempts) >= 4)
        await two.listen(port)
        await eventually(lambda: one.up(2))
    finally:
        await one.close()
        await two.close()


async def test_member_without_an_address_is_reported() -> None:
    one = Machine(options(1, (1, 2)))
    with pytest.raises(CorgiError, match="address of node 2"):
        one.peers.start({})
    await one.close()


async def test_moved_node_is_dialled_where_its_knock_came_from(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "WATCH_S", 0.05)
    one, two = (Machine(options(node, (1, 2))) for node in (1, 2))
    stale = "127.0.0.2"  # nothing listens there
    addresses = {NodeId(1): (HOST, await one.listen()), NodeId(2): (stale, await two.listen())}
    try:
        one.peers.start(addresses)
        two.peers.start(addresses)
        await eventually(lambda: one.up(2) and two.up(1))
    finally:
        await one.close()
        await two.close()


async def test_both_ends_of_each_link_retransmit_without_backing_off() -> None:
    async with cluster(options(1, (1, 2)), options(2, (1, 2))) as machines:
        tables = [table for machine in machines.values() for table in (machine.peers._data, machine.peers._beat)]
        await eventually(lambda: all(tables))
        plugs = [end.connection._transport.get_extra_info("socket") for table in tables for end in table.values()]
        assert [plug.getsockopt(socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS) for plug in plugs] == [1] * 4
