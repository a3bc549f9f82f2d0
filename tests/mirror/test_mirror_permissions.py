"""The permissions that a mirror needs in its target."""

from __future__ import annotations

import pytest

import corgi
from corgi.auth.access import Kind, Operation, Rule
from corgi.base.ids import TopicId
from corgi.base.mirrors import CopiedCursor, MirrorEntry
from corgi.client.admin.users import _change, _rule_edits
from corgi.mirror.target import Target, Write
from corgi.testing.embedded import Broker

PASSWORD = "correct horse battery"


async def test_writes_need_write_alter_and_the_consumer_group() -> None:
    async with (
        Broker(groups=1, admin_password=PASSWORD) as broker,
        corgi.connect(broker.servers, user="admin", password=PASSWORD) as admin,
    ):
        await Target(admin._shell).create("t", 1, {"mirror": "following"}, -1)
        info = (await Target(admin._shell).topics())["t"]
        plain = Write(0, MirrorEntry(TopicId(info.topic), 0))
        offsets = Write(0, MirrorEntry(info.topic, 0, round=0, cursors=(CopiedCursor("g", 0, 0),)))
        await admin.users.add("mirror", password=PASSWORD)
        async with corgi.connect(broker.servers, user="mirror", password=PASSWORD) as mq:
            target = Target(mq._shell)

            async def allowed() -> list[bool]:
                errors = [(await target.write([write]))[0] for write in (plain, offsets)]
                assert {error.code for error in errors if error} <= {"permission-denied"}
                return [error is None for error in errors]

            assert await mq.mirrors() == []
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.describe([(info, 0)])
            await admin.users.grant("mirror", publish=["t"])
            assert await allowed() == [False, False]
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.describe([(info, 0)], ["g"])
            with pytest.raises(corgi.CorgiError, match="permission-denied"):
                await target.alter("t", 0, {"mirror": "promoted"})
            await _change(admin._shell, *_rule_edits("grant", [Rule("mirror", True, Operation.ALTER, Kind.TOPIC, "t")]))
            assert await allowed() == [True, False]
            await admin.users.grant("mirror", groups=["g"])
            assert await allowed() == [True, True]
