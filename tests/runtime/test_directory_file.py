"""A node's copy of the user directory in its data folder."""

import asyncio
import os
from pathlib import Path

import pytest

from corgi.base.auth.directory import EMPTY, Directory, TokenRecord, UserRecord
from corgi.base.auth.security import Security
from corgi.base.auth.tokens import RECOVERY_FILE, digest_of
from corgi.base.ids import NodeId
from corgi.broker.options import NodeOptions
from corgi.client.corgi import connect
from corgi.server.runtime.directory_file import DirectoryFile
from corgi.server.runtime.drive import Driver
from corgi.server.runtime.folder import USERS as FILE
from corgi.server.runtime.folder import Folder
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

CLUSTER = b"c" * 16
TOKEN = TokenRecord(digest_of(b"corgi_x"), "admin", 2**60)
DIRECTORY = Directory(7, b"s", users={"admin": UserRecord("admin", admin=True)}, tokens={TOKEN.id: TOKEN})


async def store(data: Path) -> None:
    file = DirectoryFile(data, CLUSTER)
    file.store(Directory(6))
    file.store(DIRECTORY)
    await file.close()


async def test_the_newest_copy_is_read_unless_it_is_foreign_or_damaged(tmp_path: Path) -> None:
    await store(tmp_path)
    assert (tmp_path / FILE).stat().st_mode & 0o077 == 0
    assert DirectoryFile(tmp_path, CLUSTER).read() == DIRECTORY
    assert DirectoryFile(tmp_path, b"d" * 16).read() == EMPTY
    (tmp_path / FILE).write_bytes((tmp_path / FILE).read_bytes()[:-1])
    assert DirectoryFile(tmp_path, CLUSTER).read() == EMPTY


def test_a_forgotten_recovery_file_expires(tmp_path: Path) -> None:
    (tmp_path / RECOVERY_FILE).write_text("abcd")
    assert DirectoryFile(tmp_path, CLUSTER).recovery_digest() == b"\xab\xcd"
    os.utime(tmp_path / RECOVERY_FILE, (0, 0))
    assert DirectoryFile(tmp_path, CLUSTER).recovery_digest() == b""


async def test_a_started_node_logs_clients_in_from_the_file_alone(tmp_path: Path) -> None:
    node = NodeId(1)
    folder = Folder.bootstrap(tmp_path / "data", CLUSTER, node, 1, memory_groups=0, founders=[node])
    options = NodeOptions(node, CLUSTER, folder.incarnation, folder.boot, (node,), groups=1)
    await store(folder.path)  # the node's log has never contained these users
    driver = Driver(options, folder.path, security=Security(native="required"))
    try:
        async with asyncio.timeout(PATIENCE_S), connect(f"127.0.0.1:{await driver.start()}", token="corgi_x") as mq:
            assert (await mq.whoami()).admin
    finally:
        await driver.stop()
        folder.close()
