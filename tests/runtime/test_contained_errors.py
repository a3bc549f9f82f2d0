"""A real node survives a bug in a request, and logs its traceback once."""

import logging
from pathlib import Path

import pytest

import corgi
from corgi.broker.node_requests import NodeRequests
from corgi.client.admin.health import check_health
from corgi.testing.embedded import Broker
from suites.contained_errors import CONTAINED

pytestmark = [pytest.mark.long, pytest.mark.injects_errors]


async def test_failed_request_is_logged_once_and_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise KeyError("a bug")

    monkeypatch.setattr(NodeRequests, "_raise", fail)
    async with Broker(tmp_path) as broker:
        async with corgi.connect(broker.servers, request_timeout=0.5) as mq:
            for _ in range(2):
                with pytest.raises(corgi.CorgiError):
                    await mq.raise_level()
        async with corgi.connect(broker.servers) as mq:
            report = await check_health(mq)
    [finding] = report["findings"]
    assert finding["code"] == "request-failing"
    assert "request RaiseLevel (KeyError at corgi." in finding["text"]
    [record] = [record for record in caplog.records if record.getMessage().startswith(CONTAINED)]
    assert record.levelno == logging.ERROR
    assert "KeyError: 'a bug'" in caplog.text
