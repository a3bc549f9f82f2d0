"""Messages for publishing to topics with ``availability=available`` when there is no quorum."""

from typing import ClassVar, override

from corgi.base.ids import Offset, TopicId
from corgi.wire.messages import ACKS_MAX, Produce, WireMessage, WireRequest


class Spool(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores batches on this node's disk until they can be appended to their partitions.

    The batches must come from idempotent producers and belong to one Paxos group. The fields are as in Produce.
    """

    TYPE: ClassVar[int] = 47
    batches: tuple[tuple[TopicId, int, int], ...]
    placed: bool = False

    @override
    def check_payload(self, payload: memoryview) -> None:
        Produce(ACKS_MAX, 0, self.batches).check_payload(payload)


class SpoolReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each batch: error number (0 for success), base offset and timestamp in ms.

    Offset -1 means spooled. Otherwise the batch is in its partition, as is everything that this node accepted before
    it. ``draining`` means that a quorum is accepting this node's spool for the group.
    """

    TYPE: ClassVar[int] = 175
    results: tuple[tuple[int, Offset, int], ...]
    message: str = ""
    draining: bool = False
