"""A node gives a cut only to a command that knows the cluster's feature level."""

import pytest

import corgi
from corgi.backup.source import Cut
from corgi.base import levels
from corgi.client.transport.requests import ask_for
from corgi.wire.backup_messages import PAUSE_MS, TakeCut, TakeCutReply

pytestmark = pytest.mark.long


@pytest.mark.parametrize("older", [TakeCut(), TakeCut(level=levels.NEWEST - 1)])
async def test_older_command_is_refused(virtual_cluster, older):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("orders")
    with pytest.raises(corgi.CorgiError, match="upgrade the command") as raised:
        await ask_for(mq._shell, older, TakeCutReply)
    assert raised.value.code == "unsupported-version"
    assert (await Cut.take(mq._shell, PAUSE_MS)).taken.parts
