"""An ordinary life of the fleet, with a ledger. The argument is the compiled vehicles.go."""

import asyncio
import json
import signal
import sys
import time
from collections import defaultdict
from pathlib import Path

from rig import PYTHON, Rig, running

HERE = Path(__file__).parent


def printed(rig: Rig, *names: str) -> dict[str, list[int]]:
    numbers = defaultdict(list)
    for name in names:
        for key, number in map(str.split, (rig.folder / f"{name}.out").read_text().splitlines()):
            numbers[key].append(int(number))
    return numbers


async def create(rig: Rig) -> None:
    async with rig.connect() as mq:
        await mq.topics.create("positions", partitions=4, kind="events" if "--events" in sys.argv else "stream")
        await mq.topics.create("state", kind="table", partitions=4, colocate_with="positions")
        await mq.topics.create("legs", partitions=2)
        await mq.topics.create("charges", partitions=3)


async def audit(rig: Rig) -> None:
    async with rig.connect() as mq:
        for _ in range(60):
            if not any(lags := [(await mq.groups.describe(group)).lag for group in ("tracker", "billing")]):
                break
            await asyncio.sleep(1)
        print("lags", lags)
        expected = {key: sorted(numbers) for key, numbers in printed(rig, "js", "go", "py").items()}
        for topic in ("positions", "legs", "charges"):
            found = defaultdict(list)
            async for message in mq.replay(topic):
                found[message.key.decode()].append(int(message.value))
            wrong = {key: (len(found[key]), len(expected[key])) for key in expected if found[key] != expected[key]}
            print(topic, sum(map(len, found.values())), "wrong:", wrong)
            expected = found
        states = {key: json.loads((await mq.get("state", key)).value) for key in expected}
        print("wrong totals:", {key: state for key, state in states.items() if state["count"] != len(expected[key])})
        for name in ("dashboard", "late-dashboard"):
            seen = printed(rig, name)
            wrong = [key for key, last in expected.items() if seen[key][-1:] != last[-1:]]
            print(name, "stale:", wrong, "disordered:", [key for key in seen if seen[key] != sorted(set(seen[key]))])


def live(rig: Rig) -> None:
    def service(name: str, log: str = ""):
        return rig.spawn(log or name, *PYTHON, str(HERE / "services.py"), name, user=name)

    def step(text: str) -> None:
        time.sleep(4)
        print(time.strftime("%X"), text, flush=True)

    asyncio.run(create(rig))
    rig.add_user("vehicles", "--publish=positions")
    rig.add_user("tracker", "--consume=positions", "--consume=state", "--publish=state", "--publish=legs")
    rig.add_user("billing", "--consume=legs", "--publish=charges")
    rig.add_user("dashboard", "--consume=state")
    vehicles = [
        rig.spawn("js", "node", str(HERE / "vehicles.js"), user="vehicles"),
        rig.spawn("go", sys.argv[1], user="vehicles"),
        service("vehicles", "py"),
    ]
    names = ["tracker", "tracker", "billing", "billing", "billing"]
    workers = [service(name) for name in names]
    service("dashboard")
    step("deploy")
    for index, name in enumerate(names):
        old, workers[index] = workers[index], service(name)
        time.sleep(2)
        old.terminate()
        print(name, "exit", old.wait(60))
    step("kill a leader")
    rig.restart(1, signal.SIGKILL, down_s=3)
    step("stall two workers")
    for how, seconds in ((signal.SIGSTOP, 14), (signal.SIGCONT, 0)):
        workers[0].send_signal(how)
        workers[2].send_signal(how)
        time.sleep(seconds)
    step("kill two workers, and restart each node")
    for index in (1, 3):
        workers[index].kill()
        workers[index] = service(names[index])
    for number in (1, 2, 3):
        rig.restart(number)
    service("dashboard", "late-dashboard")
    step("audit")
    for vehicle in vehicles:
        vehicle.stdin.close()
    print("exits", [vehicle.wait(90) for vehicle in vehicles], [worker.poll() for worker in workers])
    asyncio.run(audit(rig))
    print(rig.corgi("status").stdout)


if __name__ == "__main__":
    with running() as cluster:
        live(cluster)
