"""A standby knows who has set each limit and schedule, so a deploy after a promotion replaces only the app's."""

import pytest
from mirror_fixture import two_clusters
from standby_support import same

import corgi

pytestmark = pytest.mark.long

TOPIC = "shop.sweep"


async def sweep() -> None:
    pass


async def deploy(mq, **options):
    app = corgi.App("shop")
    app.job(partitions=1, **options)(sweep)
    await app.run(mq, until_idle=True)


async def test_first_deploy_after_a_promotion_replaces_only_what_the_app_has_set():
    async with two_clusters(native=True) as world:
        await deploy(world.source, concurrency=8, rate="10/s", schedule="0 3 1 1 *")
        await world.source.queues.configure(TOPIC, group="workers", rate="1/s")
        await world.source.queues.configure(TOPIC, group="workers", key="premium", key_concurrency=4)
        async with world.mirror("shop.*"):
            await same(world, TOPIC)
        await world.promote()
        await deploy(world.target, concurrency=3, rate="20/s", schedule="0 4 1 1 *")
        controls = await world.target.queues.controls(TOPIC, group="workers")
        assert controls.key_limits == (corgi.KeyLimits(b"premium", 4, None),)
        [schedule] = await world.target.schedules.list(TOPIC)
        assert (controls.concurrency, controls.rate, schedule.cron) == (3, "1/s", "0 4 1 1 *")
