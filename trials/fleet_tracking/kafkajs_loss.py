"""kafkajs publishes while leaders are killed. With --together, each send has messages for several partitions."""

import asyncio
import signal
import sys
import time

from life import HERE, create, printed
from rig import Rig, running


async def audit(rig: Rig) -> None:
    async with rig.connect() as mq:
        stored = [(message.key.decode(), int(message.value)) async for message in mq.replay("positions")]
    sent = {(key, number) for key, numbers in printed(rig, "js").items() for number in numbers}
    print(len(sent), "acknowledged; lost:", sorted(sent - set(stored)), "repeated:", len(stored) - len(set(stored)))
    print(*[line for line in (rig.folder / "js.log").read_text().splitlines() if "answers of" in line], sep="\n")


if __name__ == "__main__":
    with running() as cluster:
        asyncio.run(create(cluster))
        cluster.add_user("vehicles", "--publish=positions")
        command = ["node", str(HERE / "vehicles.js"), "--busy", *sys.argv[1:]]
        vehicles = cluster.spawn("js", *command, user="vehicles")
        for node in (1, 2, 3, 1, 2, 3):
            time.sleep(3)
            cluster.restart(node, signal.SIGKILL, down_s=1)
        vehicles.stdin.close()
        vehicles.wait(90)
        asyncio.run(audit(cluster))
