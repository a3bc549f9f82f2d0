"""Gossip bandwidth and failure detection time in a large cluster. It is simulated, so results are reproducible.

    python benchmarks/gossip.py [--nodes 200] [--deaths 50] [--minutes 10] [--seed 1]

The members run the real code on simulated links and time (``tests/gossip/gossip_simulator.py``). Byte counts cover
everything that a member sends, including TCP and IPv4 headers.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests" / "gossip"))

from gossip_simulator import GossipSimulator, Links

REST_S = 10.0  # long enough for all rumours to die down


def deaths(world: GossipSimulator, count: int) -> None:
    places = list(world.machines)
    for number in range(count):
        place = places[number * 7 % len(places)]
        world.kill(place)
        while not world.all_aware():
            world.run(0.25)
        world.start(place)
        world.run(2.0)
    known = sorted(world.known_after)
    print(
        f"a death is known to all after {median(known):.2f} s, the last of {count} after {known[-1]:.2f} s", flush=True
    )


def partition(world: GossipSimulator) -> None:
    places = list(world.machines)
    half = len(places) // 2
    began = int(world.now)
    world.part(set(places[:half]), set(places[half:]))
    world.run(30.0)
    world.heal()
    took = world.agree_within(120.0)
    most = world.bytes_per_s(began)[1]
    print(f"{took} s after a partition into halves has healed all agree; a member sent up to {most:,} bytes a second")
    world.run(REST_S)


def calm(world: GossipSimulator, minutes: int) -> None:
    """Measure a healthy cluster with 5 % packet loss."""
    world.links.loss = 0.05
    began = int(world.now)
    before = world.suspected
    world.run(60.0 * minutes)
    mean, most = world.bytes_per_s(began)
    accused = round((world.suspected - before) / len(world.machines))
    print(f"in {minutes} minutes with 5 % loss: {mean:,.0f} bytes a second and member, {most:,} at the most;", end=" ")
    print(f"{accused} suspicions, no false death" if not world.false_deaths else f"false deaths: {world.false_deaths}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Gossip among many members, simulated.")
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--deaths", type=int, default=50)
    parser.add_argument("--minutes", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    chosen = parser.parse_args()
    world = GossipSimulator(chosen.seed, chosen.nodes, Links(loss=0.01))
    world.start()
    world.run(REST_S)
    deaths(world, chosen.deaths)
    partition(world)
    calm(world, chosen.minutes)


if __name__ == "__main__":
    main()
