"""A node without peers asks them as a client whether it was removed, but only if they cannot report it themselves."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from corgi.base import levels
from corgi.server import run


@pytest.mark.parametrize(("level", "probes"), [(levels.REPLICA_SETS, True), (levels.USERS, False)])
async def test_no_anonymous_probe_at_a_level_with_users(monkeypatch, level, probes):
    was_removed = AsyncMock(return_value=True)
    monkeypatch.setattr(run, "was_removed", was_removed)
    monkeypatch.setattr(run, "REMOVED_S", 0)
    monkeypatch.setattr(run, "peer_addresses", lambda _: {2: Mock()})
    server, driver = Mock(), Mock()
    server._folder.node, server._folder.level = 1, level
    driver.node.meta.nodes.view.highest, driver.node.meta.nodes.view.nodes = 0, {}
    driver.peers.removed = driver.tls.options.dials = False
    driver.peers.statistics.return_value = []
    with suppress(TimeoutError):
        await asyncio.wait_for(run._NodeProcess._stop_if_removed(server, driver), 0.05)
    assert was_removed.called == probes
