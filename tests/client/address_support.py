"""An address that stops working, like that of a removed node."""

import asyncio
from contextlib import asynccontextmanager, suppress


@asynccontextmanager
async def temporary_address(servers, *, own_port=0):
    """Yield an address that reaches the cluster until the block ends."""
    host, _, port = servers.split(",")[0].rpartition(":")
    writers = []

    async def copy(reader, writer):
        writers.append(writer)
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def forward(reader, writer):
        node_reader, node_writer = await asyncio.open_connection(host, port)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    server = await asyncio.start_server(forward, "127.0.0.1", own_port)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()
