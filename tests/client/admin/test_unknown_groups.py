"""An action for a consumer group that does not exist succeeds, with a warning."""

from __future__ import annotations

import pytest
from steering_support import G, topic_with

pytestmark = pytest.mark.long


ACTIONS = {
    "cancel": lambda mq, topic, group: mq.jobs.cancel(f"{topic}/0@0", group=group),
    "run_now": lambda mq, topic, group: mq.jobs.run_now(f"{topic}/0@0", group=group),
    "run_all_now": lambda mq, topic, group: mq.jobs.run_all_now(topic, group=group),
    "pause": lambda mq, topic, group: mq.queues.pause(topic, group=group),
    "resume": lambda mq, topic, group: mq.queues.resume(topic, group=group),
    "configure": lambda mq, topic, group: mq.queues.configure(topic, group=group, concurrency=2),
    "purge": lambda mq, topic, group: mq.queues.purge(topic, "a", group=group),
    "purge_all": lambda mq, topic, group: mq.queues.purge_all(topic, group=group),
    "reopen": lambda mq, topic, group: mq.queues.reopen(topic, 0, [0], group=group),
}


@pytest.mark.parametrize("action", ACTIONS)
async def test_only_an_unknown_group_is_warned_about(mq, name, caplog, action):
    await topic_with(mq, name, ("a", b"job"))
    await mq.leases.receive(name, group="billing", lease="1h")
    await ACTIONS[action](mq, name, "billing")
    assert caplog.messages == []
    await ACTIONS[action](mq, name, "biling")
    [warning] = caplog.messages
    assert "'biling' is unknown" in warning
    assert "did you mean 'billing'?" in warning


async def test_group_that_the_topic_names_is_known(mq, name, caplog):
    await topic_with(mq, name, ("a", b"job"), cleanup="settled", cleanup_groups="g")
    await mq.queues.pause(name, **G)
    assert caplog.messages == []
