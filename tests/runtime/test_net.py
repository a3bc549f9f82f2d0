"""The listener on real sockets: misbehaving clients cost little and do not affect well-behaved ones."""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from net_world import CLUSTER, HOST, Probe, Witness
from peer_witness import PeerWitness

from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.limits import (
    CLIENT_OUTPUT_HIGH,
    CLIENT_OUTPUT_LOW,
    CLIENT_OUTPUT_MAX,
    CLIENT_PENDING_BYTES,
    CLIENT_PENDING_REQUESTS,
    KIB,
    MIB,
)
from corgi.base.ports import ClientSession
from corgi.broker.messages.backpressure import Pausable
from corgi.core.paxos.node_messages import PeerHello
from corgi.server.runtime import listening, net
from corgi.server.runtime.connection import (
    FRAMES_PER_TURN,
    TCP_NOTSENT_LOWAT,
    UNSENT_BYTES,
    UNSENT_UNTIL_BYTES,
    FrameConnection,
    Hold,
)
from corgi.server.runtime.net import Listener
from corgi.server.runtime.turn import READERS_PER_TURN, Turn
from corgi.wire import messages as m
from corgi.wire.frame import FRAME, encode_frame
from corgi.wire.group_messages import GroupHeartbeat
from corgi.wire.queue_messages import Work
from corgi.wire.receiver import Scratch
from corgi.wire.trace_messages import ReadEvents
from waiting import PATIENCE_S, eventually

ONE_BATCH = ((TopicId(16), 0, 61),)
BATCH = b"b" * 61


class Port:
    """A listener whose handlers record their events."""

    def __init__(self) -> None:
        self.events = Witness()
        self.peers = PeerWitness()
        self.turns = 0
        self.turn = Turn(asyncio.get_running_loop(), self._work)
        self.listener = Listener(
            self.events, self.peers, self.turn, Scratch(), cluster=CLUSTER, node=NodeId(1), software="test"
        )
        self.port = 0

    def _work(self) -> None:
        self.turns += 1

    async def open(self) -> None:
        self.port = await self.listener.bind(HOST, 0)
        await self.listener.listen()


def pong(session: ClientSession, correlation: int, message: m.WireMessage, payload: memoryview) -> None:
    session.reply(correlation, m.Pong())


@pytest.fixture
async def port() -> AsyncIterator[Port]:
    port = Port()
    await port.open()
    yield port
    await port.listener.close()


async def test_a_client_greets_asks_and_is_answered(port: Port) -> None:
    port.events.answer = pong
    probe = await Probe.connect(port.port)
    assert probe.session.greeting is not None
    assert (probe.session.greeting.cluster, probe.session.greeting.node) == (CLUSTER.hex(), 1)
    assert (await probe.ask(m.Ping())).message == m.Pong()
    probe.request(m.Produce(2, 100, ONE_BATCH), (BATCH,))
    await probe.take()
    session, correlation, message, payload = port.events.requests[-1]
    assert (correlation, message, payload) == (3, m.Produce(2, 100, ONE_BATCH), BATCH)
    await probe.close()
    await eventually(lambda: port.events.closed == [session])
    assert session.closed
    session.reply(9, m.Pong())
    session.push(m.TopicsChanged(("t",)), ())
    assert session.buffered() == 0


async def test_replies_of_one_iteration_share_a_write(port: Port) -> None:
    probe = await Probe.connect(port.port)
    probe.request(m.Ping())
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    writes = []
    transport = session._connection._transport  # type: ignore[attr-defined]

    class Recorder:
        def __getattr__(self, name: str) -> object:
            if name in ("write", "writelines"):
                writes.append(name)
            return getattr(transport, name)

    session._connection._transport = Recorder()  # type: ignore[attr-defined]
    for _ in range(50):
        session.push(m.Deliver(1, Offset(1), (10_000,)), (b"x" * 10_000,))
    assert writes == []
    for _ in range(50):
        assert len((await probe.take()).payload) == 10_000
    assert len(writes) == 1
    await probe.close()


async def test_small_packets_do_not_wait_for_others(port: Port) -> None:
    probe = await Probe.connect(port.port)
    await eventually(lambda: port.listener.statistics().clients == 1)
    (connection,) = port.listener.connections
    plug = connection._transport.get_extra_info("socket")
    assert plug.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    await probe.close()


async def test_kernel_queues_little_of_a_clients_first_output(port: Port) -> None:
    probe = await Probe.connect(port.port)
    await eventually(lambda: port.listener.statistics().clients == 1)
    (connection,) = port.listener.connections
    plug = connection._transport.get_extra_info("socket")
    assert plug.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) == UNSENT_BYTES
    connection.bytes_queued += UNSENT_UNTIL_BYTES
    connection.owner.push(m.TopicsChanged(("t",)), ())
    await eventually(lambda: not plug.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT))
    await probe.close()


@pytest.mark.parametrize(
    ("garbage", "code"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "frame-too-large"),
        (b"\x00" * 100, "malformed-frame"),
        (encode_frame(14, m.Ping(), 1, 0), "malformed-frame"),
        (encode_frame(1, m.Hello(7, 9), 1, 0), "unsupported-version"),
        (encode_frame(1, m.Hello(1, m.NATIVE_VERSION, "", "00" * 16), 1, 0), "wrong-cluster"),
        (FRAME.pack(14, 0, 2, 1, 0, 0) + b"\xc1\xc1", "malformed-frame"),
    ],
    ids=["http", "zeros", "no-hello", "version", "cluster", "header"],
)
async def test_garbage_gets_one_error_one_line_in_the_log_and_harms_nobody(
    port: Port, caplog: pytest.LogCaptureFixture, garbage: bytes, code: str
) -> None:
    port.events.answer = pong
    good = await Probe.connect(port.port)
    with caplog.at_level(logging.WARNING, "corgi.net"):
        bad = await Probe.connect(port.port, hello=False)
        bad.writer.write(garbage)
        with pytest.raises(CorgiError) as caught:
            await bad.take()
        assert caught.value.code == code
        assert await bad.rest() == b""
        bad.writer.close()
        await eventually(lambda: port.listener.statistics().connections == 1)
    assert len(caplog.records) == 1
    assert code in caplog.text
    assert "127.0.0.1" in caplog.text
    assert (await good.ask(m.Ping())).message == m.Pong()
    assert port.listener.statistics().refused == 1
    assert port.events.closed == []
    await good.close()


async def test_garbage_after_good_requests_is_answered_after_them(port: Port) -> None:
    port.events.answer = pong
    probe = await Probe.connect(port.port)
    probe.session.request(m.Ping())
    probe.writer.writelines([*probe.session.outbox.take(), b"\xff" * 100_000])
    assert (await probe.take()).message == m.Pong()
    with pytest.raises(CorgiError, match="frame-too-large"):
        await probe.take()
    assert await probe.rest() == b""
    await eventually(lambda: len(port.events.closed) == 1)
    probe.writer.close()


async def test_the_error_arrives_although_the_client_is_in_the_middle_of_sending(port: Port) -> None:
    """Closing with unread data would reset the connection, and the reset would discard the error in transit."""
    probe = await Probe.connect(port.port)
    probe.writer.write(FRAME.pack(2**31, 1, 1, 2, 0, 0) + b"x" * (4 * MIB))
    with pytest.raises(CorgiError, match="frame-too-large"):
        await probe.take()
    probe.writer.close()


async def test_peer_connection_is_passed_to_the_links(port: Port) -> None:
    probe = await Probe.connect(port.port, hello=False)
    hello = PeerHello(1, 1, CLUSTER, NodeId(2), bytes(16), 1, "data", 4)
    probe.writer.write(encode_frame(PeerHello.TYPE, hello, 0, 0))
    assert await probe.rest() == b""
    assert [frame.type for frame in port.peers.frames] == [PeerHello.TYPE]
    assert port.listener.statistics().connections == 0
    assert port.events.closed == []
    await probe.close()


async def test_pipelining_client_gets_back_pressure(port: Port) -> None:
    greedy, modest = await Probe.connect(port.port), await Probe.connect(port.port)
    big = ((TopicId(16), 0, MIB),)
    for _ in range(20):
        greedy.request(m.Produce(2, 0, big), (b"x" * MIB,))
    await eventually(lambda: sum(len(payload) for *_, payload in port.events.requests) > CLIENT_PENDING_BYTES)
    modest.request(m.Ping())
    await eventually(lambda: any(isinstance(message, m.Ping) for _, _, message, _ in port.events.requests))
    held = len(port.events.requests)
    assert held <= CLIENT_PENDING_BYTES // MIB + 2
    answered = 0
    while answered < 20:
        await eventually(lambda: any(isinstance(r[2], m.Produce) for r in port.events.requests[:]))
        for request in list(port.events.requests):
            if isinstance(request[2], m.Produce):
                port.events.requests.remove(request)
                request[0].reply(request[1], m.ProduceReply(((0, Offset(0), 0),)))
                answered += 1
    for _ in range(20):
        assert isinstance((await greedy.take()).message, m.ProduceReply)
    await greedy.close()
    await modest.close()


@pytest.mark.long
async def test_node_without_a_majority_reads_more_up_to_a_higher_limit(port: Port) -> None:
    limit = net.OUTAGE_FACTOR * CLIENT_PENDING_BYTES // MIB
    port.listener.lacks_majority = lambda: True
    greedy = await Probe.connect(port.port)
    value = b"x" * MIB
    for _ in range(limit + 8):
        greedy.request(m.Produce(2, 0, ((TopicId(16), 0, MIB),)), (value,))
    await eventually(lambda: len(port.events.requests) > limit)
    session = port.events.requests[0][0]
    assert session._connection.has_backpressure
    assert len(port.events.requests) <= limit + 2
    for _, correlation, *_ in list(port.events.requests):
        session.reply(correlation, m.ProduceReply(((0, Offset(0), 0),)))
    await eventually(lambda: len(port.events.requests) == limit + 8)
    await greedy.close()


async def test_requests_are_counted_too(port: Port) -> None:
    probe = await Probe.connect(port.port)
    for _ in range(CLIENT_PENDING_REQUESTS + 3 * FRAMES_PER_TURN):
        probe.session.request(m.Ping())
    probe.send()
    await eventually(lambda: len(port.events.requests) == CLIENT_PENDING_REQUESTS)
    other = await Probe.connect(port.port)
    assert len(port.events.requests) == CLIENT_PENDING_REQUESTS
    port.events.answer = pong
    for session, correlation, *_ in list(port.events.requests):
        session.reply(correlation, m.Pong())
    for _ in range(CLIENT_PENDING_REQUESTS + 3 * FRAMES_PER_TURN):
        assert (await probe.take()).message == m.Pong()
    await probe.close()
    await other.close()


async def test_the_broker_may_ask_for_a_pause(port: Port) -> None:
    probe, other = await Probe.connect(port.port), await Probe.connect(port.port)
    port.events.answer = pong
    await probe.ask(m.Ping())
    session = port.events.requests[0][0]
    assert isinstance(session, Pausable)
    session.pause()
    probe.request(m.Ping())
    for _ in range(5):
        await other.ask(m.Ping())
    assert sum(request[0] is session for request in port.events.requests) == 1
    session.resume()
    assert (await probe.take()).message == m.Pong()
    await probe.close()
    await other.close()


@pytest.mark.parametrize("watches", [False, True])
async def test_paused_watcher_gets_signs_of_life(port: Port, watches: bool) -> None:
    probe = await Probe.connect(port.port)
    port.events.answer = pong
    await probe.ask(m.Metadata((), watches))
    session = port.events.requests[0][0]
    assert isinstance(session, net.ClientPort)
    session.watch(asyncio.get_running_loop().time())
    session.pause()
    if watches:
        assert (await probe.take()).message == m.LeaderChanged(())
    else:
        session.watch(asyncio.get_running_loop().time())
    session.resume()
    probe.request(m.Ping())
    assert (await probe.take()).message == m.Pong()
    await probe.close()


async def test_reading_resumes_when_every_pause_has_ended(port: Port) -> None:
    probe = await Probe.connect(port.port)
    port.events.answer = pong
    await probe.ask(m.Ping())
    (connection,) = port.listener.connections
    transport = connection._transport
    assert transport is not None
    assert transport.is_reading()
    for reason in (Hold.ASKED, Hold.OUTPUT):
        connection.hold(reason)
    for reason, reads in ((Hold.ASKED, False), (Hold.OUTPUT, True)):
        connection.release(reason)
        assert transport.is_reading() == reads
    await probe.close()


async def test_busy_client_does_not_starve_others(port: Port) -> None:
    probe = await Probe.connect(port.port)
    turns: dict[int, int] = {}

    def count(*_: object) -> None:
        turns[port.turns] = turns.get(port.turns, 0) + 1
        port.turn.wake()

    port.events.answer = count
    for _ in range(2000):
        probe.session.request(m.Ping())
    probe.send()
    await eventually(lambda: sum(turns.values()) == 2000)
    assert max(turns.values()) <= FRAMES_PER_TURN
    await probe.close()


async def test_a_burst_of_clients_is_served_over_several_iterations(port: Port) -> None:
    probes = [await Probe.connect(port.port) for _ in range(3 * READERS_PER_TURN + 1)]
    served: Counter[int] = Counter()

    def answer(session: ClientSession, correlation: int, *_: object) -> None:
        served[port.turn.number] += 1
        session.reply(correlation, m.Pong())

    port.events.answer = answer
    for _ in range(2):  # the deferred connections are read again
        for probe in probes:
            probe.request(m.Ping())
        await probes.pop().close()
        for probe in probes:
            assert (await probe.take()).message == m.Pong()
    assert max(served.values()) <= READERS_PER_TURN
    for probe in probes:
        await probe.close()


async def test_the_same_correlation_twice_is_an_error(port: Port) -> None:
    probe = await Probe.connect(port.port)
    probe.writer.write(encode_frame(14, m.Ping(), 5, 0) * 2)
    with pytest.raises(CorgiError, match="already in use"):
        await probe.take()
    await probe.close()


async def test_slow_reader_is_paused_and_its_drain_reported(port: Port) -> None:
    slow, quick = await Probe.connect(port.port, limit=KIB), await Probe.connect(port.port)
    port.events.answer = pong
    slow.request(m.Ping())
    await slow.take()
    session = port.events.requests[0][0]
    slow.writer.transport.pause_reading()  # type: ignore[attr-defined]
    pushed = 0
    while session.buffered() < CLIENT_OUTPUT_HIGH:
        session.push(m.Deliver(1, Offset(0), (256 * KIB,)), (b"x" * 256 * KIB,))
        pushed += 1
        await asyncio.sleep(0)
    assert (await quick.ask(m.Ping())).message == m.Pong()
    assert port.events.drained == []
    slow.request(m.Ping())
    slow.request(m.Ping())
    await quick.ask(m.Ping())
    for _ in range(20):
        await quick.ask(m.Ping())
    # One more request is accepted. After that, the node stops reading until the client reads its responses.
    assert sum(request[0] is session for request in port.events.requests) <= 2
    slow.writer.transport.resume_reading()  # type: ignore[attr-defined]
    for _ in range(pushed):
        assert isinstance((await slow.take()).message, m.Deliver)
    assert [(await slow.take()).message for _ in range(2)] == [m.Pong(), m.Pong()]
    await eventually(lambda: session in port.events.drained)
    assert session.buffered() < CLIENT_OUTPUT_LOW
    await slow.close()
    await quick.close()


async def test_drain_is_reported_after_an_immediate_write(port: Port) -> None:
    probe = await Probe.connect(port.port)
    probe.request(m.Ping())
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    session.push(m.Deliver(1, Offset(0), (CLIENT_OUTPUT_LOW,)), (b"x" * CLIENT_OUTPUT_LOW,))
    assert session.buffered() > CLIENT_OUTPUT_LOW
    await eventually(lambda: port.events.drained == [session])
    await probe.take()
    await probe.close()


async def test_a_client_that_never_reads_is_cut_off_by_bytes(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    probe = await Probe.connect(port.port, limit=KIB)
    probe.request(m.Ping())
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    probe.writer.transport.pause_reading()  # type: ignore[attr-defined]
    payload = b"x" * (4 * MIB)
    most = 0
    while not session.closed:
        session.push(m.Deliver(1, Offset(0), (len(payload),)), (payload,))
        most = max(most, session.buffered())
        await asyncio.sleep(0)
    assert most <= CLIENT_OUTPUT_MAX + 2 * len(payload)
    assert port.events.closed == [session]
    assert port.listener.statistics().cut_off == 1
    assert "unread" in caplog.text
    await probe.close()


async def test_a_client_that_never_reads_is_cut_off_by_time(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(net, "STALL_S", 0.02)
    monkeypatch.setattr(listening, "SWEEP_S", 0.01)
    port.listener._sweep_connections()
    port.events.answer = pong
    probe, reader = await Probe.connect(port.port, limit=KIB), await Probe.connect(port.port)
    probe.request(m.Ping())
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    await eventually(lambda: all(one.established for one in port.listener.connections))  # the sweep now skips them
    probe.writer.transport.pause_reading()  # type: ignore[attr-defined]
    while session.buffered() < CLIENT_OUTPUT_HIGH:
        session.push(m.Deliver(1, Offset(0), (256 * KIB,)), (b"x" * 256 * KIB,))
        await asyncio.sleep(0)
    await eventually(lambda: session.closed)
    assert (await reader.ask(m.Ping())).message == m.Pong()
    await probe.close()
    await reader.close()


@pytest.mark.parametrize(
    "joining",
    [Work(1, TopicId(16), 0, "g", "w", 1, session_ms=60_000), GroupHeartbeat("g", "m", 0, ("t",), session_ms=60_000)],
    ids=["worker", "member"],
)
async def test_stalled_consumer_stays_connected_for_its_session(
    port: Port, joining: m.WireMessage, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = await Probe.connect(port.port)
    probe.request(joining)
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    assert isinstance(session, net.ClientPort)
    for stalled_s, cut_off in ((59, 0), (61, 1)):
        monkeypatch.setattr(listening.StallTimer, "seconds", Mock(return_value=stalled_s))
        session.watch(0)
        assert port.listener.statistics().cut_off == cut_off
    await probe.close()


async def test_silent_connection_is_closed(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "SWEEP_S", 0.01)
    port.listener._sweep_connections()
    greeted = await Probe.connect(port.port)
    silent = await Probe.connect(port.port, hello=False)
    silent.writer.write(b"\x00\x00")
    await eventually(lambda: port.listener.statistics().connections == 2)
    monkeypatch.setattr(net, "HELLO_S", 0.0)
    assert await silent.rest() == b""
    assert port.listener.statistics().connections == 1
    await silent.close()
    await greeted.close()


async def test_many_slow_connections_block_nobody(port: Port) -> None:
    port.events.answer = pong
    good = await Probe.connect(port.port)
    idle = [await asyncio.open_connection(HOST, port.port) for _ in range(300)]
    await eventually(lambda: port.listener.statistics().connections == 301)
    for _ in range(3):
        for _, writer in idle:
            writer.write(b"\x00")
        assert (await good.ask(m.Ping())).message == m.Pong()
    held = sum(connection.receiver.buffered_bytes() for connection in port.listener.connections)
    assert held <= 300 * 3
    for _, writer in idle:
        writer.transport.abort()
    await eventually(lambda: port.listener.statistics().connections == 1)
    await good.close()


async def test_a_taken_port_is_named(port: Port) -> None:
    second = Port()

    async def take() -> None:
        await second.listener.bind(HOST, port.port)
        await second.listener.listen()

    with pytest.raises(CorgiError, match="port-in-use") as caught:
        await take()
    assert str(port.port) in caught.value.message
    second.listener.stop_listening()


async def test_an_address_of_another_machine_is_refused() -> None:
    with pytest.raises(CorgiError, match="invalid-configuration"):
        await Port().listener.bind("203.0.113.1", 0)


async def test_close_notifies_every_client_without_waiting() -> None:
    port = Port()
    await port.open()
    polite, deaf = await Probe.connect(port.port), await Probe.connect(port.port, limit=KIB)
    deaf.writer.transport.pause_reading()  # type: ignore[attr-defined]
    closing = asyncio.create_task(port.listener.close())
    with pytest.raises(CorgiError, match="the node is shutting down"):
        await polite.take()
    polite.writer.close()
    async with asyncio.timeout(PATIENCE_S):
        await closing
    assert port.listener.statistics().connections == 0
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, port.port)
    await deaf.close()


async def test_a_connection_that_comes_while_the_port_is_closed_is_not_waited_for() -> None:
    """asyncio creates the protocol object, then discards it without any callback."""
    port = Port()
    await port.open()
    port.listener.stop_listening()
    port.listener._accept()
    async with asyncio.timeout(PATIENCE_S):
        await port.listener.close()


def test_refusals_have_numbers_that_exist() -> None:
    assert all(code in BY_CODE for code in ("port-in-use", "closed", "malformed-frame", "frame-too-large"))


async def test_closing_a_connection_that_was_just_reset_aborts_it() -> None:
    """An exception would skip the output of the other connections in this iteration."""
    transport = Mock(**{"write_eof.side_effect": OSError("not connected"), "is_closing.return_value": False})
    connection = FrameConnection(Turn(asyncio.get_running_loop(), lambda: None), Scratch(), MIB)
    connection._transport, connection._ending = transport, True
    connection.flush()
    transport.abort.assert_called_once()


async def accepted_write(port: Port) -> tuple[Probe, ClientSession, int]:
    """Return a client, its session, and the correlation ID of its unanswered write."""
    probe = await Probe.connect(port.port)
    probe.request(m.Produce(2, 100, ONE_BATCH), (BATCH,))
    await eventually(lambda: port.events.requests)
    session, correlation, _, _ = port.events.requests[0]
    return probe, session, correlation


async def final_error(probe: Probe) -> str:
    try:
        return str((await probe.take()).message.message)
    except CorgiError as error:
        return error.message
    finally:
        await probe.close()


@pytest.mark.parametrize("cause", ["expiry", "shutdown"])
async def test_accepted_write_is_answered_before_the_close(port: Port, monkeypatch, cause: str) -> None:
    monkeypatch.setattr(listening, "LEAVING_S", PATIENCE_S)
    monkeypatch.setattr(net, "CLIENT_DRAIN_S", PATIENCE_S)
    probe, session, correlation = await accepted_write(port)
    (connection,) = port.listener.connections
    closing = asyncio.ensure_future(port.listener.close() if cause == "shutdown" else asyncio.sleep(0))
    if cause == "expiry":
        session.fail(CorgiError("authentication-failed", "the token has expired"))
    await eventually(lambda: session.closed or session.buffered())
    received = connection.bytes_received
    probe.request(m.Ping())
    await eventually(lambda: connection.bytes_received > received)
    session.push(m.TopicsChanged(("t",)), ())
    session.reply(correlation, m.ProduceReply(((0, 7, 0),)))
    assert (await probe.take()).message == m.ProduceReply(((0, 7, 0),))
    assert ("expired" if cause == "expiry" else "shutting down") in await final_error(probe)
    assert len(port.events.requests) == 1
    await closing


async def test_wait_for_replies_before_a_close_is_limited(port: Port, monkeypatch) -> None:
    monkeypatch.setattr(net, "CLIENT_DRAIN_S", 0.01)
    probe, session, _ = await accepted_write(port)
    session.fail(CorgiError("authentication-failed", "the token has expired"))
    assert "expired" in await final_error(probe)


@pytest.mark.parametrize(
    "poll", [m.Fetch(60_000, 1, 1000, ((TopicId(16), 0, Offset(0), 1000),)), ReadEvents(0, follow=True)]
)
async def test_long_poll_does_not_delay_a_close(port: Port, poll) -> None:
    probe = await Probe.connect(port.port)
    probe.request(poll)
    await eventually(lambda: port.events.requests)
    session = port.events.requests[0][0]
    session.fail(CorgiError("authentication-failed", "the token has expired"))
    assert session.closed
    await probe.close()
