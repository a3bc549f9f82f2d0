"""Which addresses ``connect`` uses when it is given none."""

from pathlib import Path

import pytest

import corgi
from corgi.client.transport.addresses import DEFAULT_SERVERS, SERVERS_NOT_GIVEN
from corgi.client.transport.endpoint import resolve


@pytest.fixture(autouse=True)
def clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "clusters.toml").write_text('staging = "a:1, b:2"\nbroken = 7\n')
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "clusters.toml"))


@pytest.mark.parametrize(
    ("variable", "expected"),
    [(None, DEFAULT_SERVERS), ("a:1,b", "a:1,b:7450"), ("staging", "a:1,b:2"), ("c", "c:7450")],
)
def test_the_variable_holds_addresses_or_a_name(
    monkeypatch: pytest.MonkeyPatch, variable: str | None, expected: str
) -> None:
    monkeypatch.delenv("CORGI_CLUSTER", raising=False)
    if variable is not None:
        monkeypatch.setenv("CORGI_CLUSTER", variable)
    assert resolve(SERVERS_NOT_GIVEN).servers == expected
    assert resolve(DEFAULT_SERVERS).servers == DEFAULT_SERVERS, "an argument takes precedence"


@pytest.mark.parametrize("variable", ["", "a:port", "broken"])
def test_an_invalid_variable_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setenv("CORGI_CLUSTER", variable)
    with pytest.raises(corgi.CorgiError, match="CORGI_CLUSTER: "):
        resolve(SERVERS_NOT_GIVEN)


async def test_both_clients_connect_to_the_cluster_of_the_variable(
    servers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CORGI_CLUSTER", servers)
    async with corgi.connect() as mq:
        assert mq.servers == servers
    with corgi.connect_sync() as blocking:
        assert blocking.servers == servers
