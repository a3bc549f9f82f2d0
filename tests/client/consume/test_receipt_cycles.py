"""A rejection's reason can hold a user's values, so neither the client nor the node leaves it to the collector."""

import asyncio
from contextlib import suppress

import pytest

import corgi
from cycles import copies_in_cycles

pytestmark = pytest.mark.long
REASON = "the card 4242 was declined"


async def test_reason_of_a_rejection_is_freed_at_once(virtual_cluster, mq):
    await mq.topics.create("t", kind="jobs")
    await mq.publish("t", b"job")
    [leased] = await mq.leases.receive("t", group="workers", limit=1)
    with copies_in_cycles(REASON) as found:
        assert await mq.leases.settle("t", [corgi.Verdict(leased.receipt, "reject", reason=f"1: {REASON}")]) == [None]
        with suppress(corgi.CorgiError):
            await mq.leases.settle("absent", [corgi.Verdict(leased.receipt, "reject", reason=f"2: {REASON}")])
        await asyncio.sleep(1)
    assert found == []
