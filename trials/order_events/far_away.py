"""Consumers scale up and down while a local proxy delays each response by half a second."""

import asyncio
import threading

import rig
from corners import Case, observe

DELAY_S = 0.5


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    try:
        while data := await reader.read(1 << 20):
            await asyncio.sleep(delay_s)
            writer.write(data)
    except ConnectionError:
        pass
    writer.close()


async def proxy(public: str, target: str) -> None:
    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            responses, requests = await asyncio.open_connection(*target.split(":"))
        except ConnectionError:  # the node is still starting
            writer.close()
            return
        await asyncio.gather(forward(reader, requests, 0), forward(responses, writer, DELAY_S))

    await (await asyncio.start_server(connect, *public.split(":"))).serve_forever()


def start_behind_proxy(self: rig.Rig, n: int, *options: str, start=rig.Rig.start) -> None:
    config, hidden = self.folder / f"{n}.toml", rig.free_address()
    config.write_text(config.read_text().replace(f'listen = "{self.kafka[n]}"', f'listen = "{hidden}"'))
    threading.Thread(target=asyncio.run, args=(proxy(self.kafka[n], hidden),), daemon=True).start()
    start(self, n, *options)


def scaling(c: Case):
    options = {"enable.auto.commit": True, "log_level": 5}
    one = c.reader(options=options)
    for _ in range(3):
        two = c.reader(options=options)
        c.send()
        c.poll(12)
        c.close(two)
        yield two
    c.poll(8)
    yield one


if __name__ == "__main__":
    rig.Rig.start = start_behind_proxy
    with rig.running() as cluster:
        print(observe(cluster, scaling, "consumer"))
