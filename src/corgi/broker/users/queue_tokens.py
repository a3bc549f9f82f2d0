"""The extra checks for a token that is restricted to one queue. They apply in addition to a request's permission.

Such a token may attach a reader to its queue, and settle that queue's messages. An acknowledgement may arrive on any
connection, so its offsets are checked against the key index, not against the connection's leases.
"""

from collections.abc import Callable, Sequence
from typing import override

from msgspec.structs import replace

from corgi.base.auth.directory import TokenRecord
from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ids import Offset
from corgi.base.ports import Message
from corgi.broker.access.check import Check
from corgi.broker.service.tasks import NoClient
from corgi.wire import messages as m
from corgi.wire import queue_messages as q
from corgi.wire.queue_bounds import FOUND_MAX
from corgi.wire.ranges import U32
from corgi.wire.user_messages import WhoAmI

_SESSION_CHARACTERS = 200  # after the id of the token
_WITHOUT_KEY: frozenset[type] = frozenset({m.Ping, m.InitProducer, m.Metadata, q.StopWork, q.StillWorking, WhoAmI})


def narrow(check: Check, token: TokenRecord, message: Message) -> Message:
    """Return the request as the token may make it. Raises CorgiError "permission-denied"."""
    if type(message) in _WITHOUT_KEY:
        return message
    if isinstance(message, q.Work) and message.queue == token.key:
        # It may neither choose where the whole group starts, nor hold messages, nor join another client's session.
        session = f"{token.id.hex()}:{(message.session or message.worker)[-_SESSION_CHARACTERS:]}"
        message = replace(message, attempts_max=0)  # it cannot cause dead letters
        return replace(message, room=min(message.room, FOUND_MAX), held=(), start=Offset(-1), session=session)
    if isinstance(message, q.FindQueues) and message.queue == token.key:
        return message
    if isinstance(message, q.SettleMessages) and not (message.results or message.reopened or message.dead):
        return replace(message, attempts_max=message.attempts_max and U32)  # it cannot cause dead letters
    check.caller.record(type(message).__name__, "use", "token", token.id.hex())
    raise CorgiError("permission-denied", f"this token may only consume one queue of the topic {token.topic!r}")


class OwnMessages(NoClient):
    """The client of the lookup that precedes a settlement. ``then`` receives what to settle, or the reply."""

    def __init__(self, token: TokenRecord, settle: q.SettleMessages, then: Callable[[Message], None]) -> None:
        self.lookup = q.FindQueues(
            settle.topic, settle.partition, settle.group, FOUND_MAX, token.key, settle.timeout_ms
        )
        self._settle = settle
        self._then = then

    @override
    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        """Drop the offsets that are not unsettled messages of the queue. They are foreign, or a repetition."""
        assert isinstance(response, q.FindQueuesReply | m.ErrorReply)
        if isinstance(response, m.ErrorReply) or response.error:
            self._then(q.SettleMessagesReply(response.error, response.message))
            return
        own, settle = {offset for queue in response.found for offset in queue.offsets}, self._settle
        done = tuple([offset for offset in settle.done if offset in own])
        again = tuple([one for one in settle.again if one[0] in own])
        reasons = tuple([one for one in settle.reasons if one[0] in own])
        extended = tuple([one for one in settle.extended if one[0] in own])
        if len(extended) < len(settle.extended):
            self._then(q.SettleMessagesReply(BY_CODE["not-delivered"].number, "the message is already settled"))
        elif done or again or extended:
            self._then(replace(settle, done=done, again=again, reasons=reasons))
        else:
            self._then(q.SettleMessagesReply(0, stale=()))
