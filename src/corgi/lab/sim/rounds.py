"""The messages in a peer frame, for the checks, which judge each Accept and each vote on its own."""

from corgi.base.cluster.command import Buffer
from corgi.core.paxos.messages import PeerMessage, Round


def messages_in(message: PeerMessage, payload: Buffer) -> list[tuple[PeerMessage, Buffer]]:
    """Return the messages with their payloads, in the order in which they are handled."""
    if type(message) is not Round:
        return [(message, payload)]
    messages: list[tuple[PeerMessage, Buffer]] = [(vote, b"") for vote in message.votes]
    start = 0
    for accept, length in zip(message.accepts, message.lengths, strict=True):
        messages.append((accept, bytes(payload[start : start + length])))
        start += length
    return messages
