"""Reassembly of a large message that a slow link carries in parts, so that votes can pass between them."""

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.limits import FRAME_BYTES_MAX
from corgi.base.ports import Message
from corgi.broker.links.lanes import COPIES, VALUES
from corgi.core.paxos.catalog import PEER_TYPES
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.node_messages import Part

_DECODERS = {number: msgspec.msgpack.Decoder(kind) for number, kind in PEER_TYPES.items() if kind is not Part}


def last_part(lane: int, number: int, offset: int, message: Message) -> Part:
    return Part(lane, number, offset, message.TYPE, msgspec.msgpack.encode(message))


class Reassembly:
    """The incomplete message of each lane, on one connection."""

    __slots__ = ("_begun",)

    def __init__(self) -> None:
        self._begun: dict[int, tuple[int, bytearray]] = {}  # the number of the message, and its payload so far

    def add(self, part: Part, payload: memoryview) -> tuple[PeerMessage, memoryview] | None:
        """Add a part, and return the message that it completes. Raises CorgiError "malformed-frame".

        A part that does not continue the lane's message is ignored. That loses the message, which Paxos tolerates.
        """
        if part.lane not in (VALUES, COPIES) or part.offset + len(payload) > FRAME_BYTES_MAX:
            raise CorgiError("malformed-frame", f"a Part has the lane {part.lane} and the offset {part.offset}")
        if not part.offset:
            self._begun[part.lane] = (part.number, bytearray())
        number, content = self._begun.get(part.lane, (None, bytearray()))
        if number != part.number or len(content) != part.offset:
            return None
        content += payload
        if not part.kind:
            return None
        del self._begun[part.lane]
        return _decode(part), memoryview(bytes(content))


def _decode(part: Part) -> PeerMessage:
    decoder = _DECODERS.get(part.kind)
    if decoder is None:
        raise CorgiError("malformed-frame", f"a Part completes a message of the unknown type {part.kind}")
    try:
        return decoder.decode(part.header)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise CorgiError("malformed-frame", f"a Part has a malformed header: {error}") from None
