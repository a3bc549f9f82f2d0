"""The brokers of a Kafka source, and the choice of the one whose metadata is believed.

A broker that is cut off from its controller goes on serving old metadata, and answers as the leader that it no longer
is. So the brokers take turns, and metadata with a lower leader epoch is used only if no broker has better (KIP-320).
"""

import asyncio
from collections.abc import Iterator

from corgi.base.errors import CorgiError
from corgi.client.transport.addresses import parse_addresses
from corgi.client.transport.token_cache import TokenCache
from corgi.mirror.kafka.connection import Connection, Login
from corgi.mirror.kafka.messages import MetadataRequest, MetadataResponse
from corgi.mirror.pace import monotonic

TURN_S = 30.0

Epochs = dict[tuple[str, str, int], int]  # leader epochs by topic name, topic ID in hex, and partition


class Brokers:
    """Two connections to each broker: one for fetches, and one for everything else.

    Attributes:
        any: The broker whose metadata was last used.
    """

    def __init__(self, servers: str, login: Login) -> None:
        self._login = login
        self._tokens = None if login.token_source is None else TokenCache(login.token_source)
        self._seeds = [self._connection(seed.host, seed.port) for seed in parse_addresses(servers)]
        self._pairs: dict[int, tuple[Connection, Connection]] = {}
        self._epochs: Epochs = {}
        self._turn_ends = 0.0
        self.any = self._seeds[0]

    def all(self) -> list[Connection]:
        return [pair[0] for pair in self._pairs.values()]

    def node(self, node: int, *, fetching: bool = False) -> Connection:
        """Return a connection. Raises CorgiError "mirror-source-failed" if the broker is not listed."""
        if node not in self._pairs:
            self.doubt()
            raise CorgiError("mirror-source-failed", "a leader or coordinator in the source is not available")
        return self._pairs[node][fetching]

    def doubt(self) -> None:
        """Get the next metadata from another broker."""
        self._turn_ends = 0.0

    async def refresh(self) -> MetadataResponse:
        """Read the metadata, and adopt its brokers. Raises CorgiError."""
        errors, answers = [], []
        for connection in self._candidates():
            try:
                metadata = await _metadata(connection)
            except CorgiError as error:
                errors.append(error)
                continue
            epochs = _epochs_in(metadata)
            answers.append((connection, metadata, epochs))
            if all(epoch >= self._epochs.get(key, epoch) for key, epoch in epochs.items()):
                return self._adopt(connection, metadata, epochs)
        if answers:
            return self._adopt(*answers[0])
        raise next((error for error in errors if error.code != "mirror-source-failed"), errors[0])

    async def newest_epochs(self) -> Epochs:
        """Return the highest leader epochs that any broker knows. Raises CorgiError unless all answer."""
        self.doubt()
        newest: Epochs = {}
        for metadata in await asyncio.gather(*map(_metadata, self.all())):
            newest.update({key: max(epoch, newest.get(key, epoch)) for key, epoch in _epochs_in(metadata).items()})
        return newest

    def close(self) -> None:
        for connection in (self.any, *self._seeds, *(one for pair in self._pairs.values() for one in pair)):
            connection.close()
        if self._tokens is not None:
            self._tokens.close()

    def _connection(self, host: str, port: int) -> Connection:
        return Connection(host, port, self._login, self._tokens)

    def _candidates(self) -> Iterator[Connection]:
        """Yield the brokers in turn, beginning with the present one unless its turn is over, and then the seeds."""
        listed = self.all()
        after = next((at + 1 for at, one in enumerate(listed) if one.address == self.any.address), 0)
        present = [self.any] if monotonic() < self._turn_ends else []
        yield from dict.fromkeys([*present, *listed[after:], *listed[:after], *self._seeds])

    def _adopt(self, connection: Connection, metadata: MetadataResponse, epochs: Epochs) -> MetadataResponse:
        if connection is not self.any or monotonic() >= self._turn_ends:
            self._turn_ends = monotonic() + TURN_S
        listed = {one.node: (one.host, one.port) for one in metadata.brokers}
        for node in [node for node, pair in self._pairs.items() if listed.get(node) != pair[0].address]:
            for one in self._pairs.pop(node):
                one.close()
        for node in sorted(listed.keys() - self._pairs.keys()):
            self._pairs[node] = (self._connection(*listed[node]), self._connection(*listed[node]))
        known = connection in self._seeds or connection in self.all()
        self.any, self._epochs = connection if known else self.all()[0], epochs
        return metadata


async def _metadata(connection: Connection) -> MetadataResponse:
    metadata = await connection.ask(MetadataRequest(), MetadataResponse)
    if not metadata.brokers:
        raise CorgiError("mirror-source-failed", f"{connection.name} has no metadata yet")
    return metadata


def _epochs_in(metadata: MetadataResponse) -> Epochs:
    return {
        (topic.name or "", topic.hex_id, one.partition): one.epoch
        for topic in metadata.topics
        for one in topic.partitions
    }
