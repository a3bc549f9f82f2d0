"""Settlements that one connection sends on behalf of a worker on another, as HTTP gateways do."""

from queue_world import TOPIC, Client, World

from corgi.wire.queue_messages import SettleMessages


def settle_elsewhere(world: World, holder: str, done: tuple = (), again: tuple = ()) -> None:
    world.ask(SettleMessages(TOPIC, 0, "app", done, again, holder=holder), client=Client())


def released(client: Client) -> list[int]:
    return [offset for push in client.pushed for offset in push.settled]


def test_the_holder_is_notified_and_its_queue_continues() -> None:
    world = World()
    world.publish(b"a", b"a", b"a")
    world.work(1)
    settle_elsewhere(world, "worker", done=(0,))
    assert (released(world.client), world.client.taken) == ([0], [0, 1])

    settle_elsewhere(world, "an earlier worker", done=(1,))
    assert (released(world.client), world.client.taken) == ([0], [0, 1]), "a stale receipt must not free the queue"
    assert world.left() == [2]


def test_a_retry_also_releases_the_later_messages_of_the_queue() -> None:
    world = World()
    world.publish(b"a", b"a", b"a")
    reader = world.read(b"a")
    settle_elsewhere(world, "reader of b'a'", done=(0,), again=((1, 0),))
    assert released(reader) == [0, 1, 2]
    assert reader.taken == [0, 1, 2, 1]
