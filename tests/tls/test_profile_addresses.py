"""The profiles in the operator's folder follow the cluster's nodes."""

import asyncio
import tempfile

import pytest
from tls_world import HOST, make_authority, tls_cluster

from corgi.cli.main import main
from corgi.client.transport.profiles import load_profile
from corgi.server.cluster_folder import ClusterFolder
from corgi.server.machine_files import Site


def servers_of(profile):
    return load_profile(profile)["servers"]


def test_only_unedited_addresses_are_replaced(tmp_path):
    folder = make_authority(tmp_path, 1)
    plain, edited = (folder.issue_client(name) / "profile.toml" for name in ("plain", "edited"))
    plain.write_text(f'# billing\n{plain.read_text()}server_name = "mq"\n')
    edited.write_text(edited.read_text().replace(f"{HOST}:1", "alias:1"))
    folder.follow(["b:2", "[::3]:3", "b:2"])
    ClusterFolder(tmp_path).follow(["[::3]:3"])
    assert [servers_of(one) for one in (tmp_path / "admin", plain, edited)] == ["[::3]:3", "[::3]:3", "alias:1"]
    assert load_profile(plain)["server_name"] == "mq"
    assert servers_of(ClusterFolder(tmp_path).issue_client("later")) == "[::3]:3"


def test_profiles_keep_the_name_of_a_kubernetes_service(tmp_path):
    service = "mq.prod.svc.cluster.local:7450"
    folder = ClusterFolder.create(tmp_path, Site(cluster="0" * 32, servers=service))
    folder.follow([f"mq-1.{service}"])
    assert servers_of(folder.issue_client("billing")) == service


def test_updated_profile_keeps_its_permissions(tmp_path):
    folder = make_authority(tmp_path, 1)
    profile = folder.issue_client("billing") / "profile.toml"
    profile.chmod(0o640)
    folder.follow(["b:2"])
    assert (servers_of(profile), profile.stat().st_mode & 0o777) == ("b:2", 0o640)


def test_profile_that_cannot_be_written_is_skipped(tmp_path, monkeypatch):
    def create_file(dir, prefix):
        if dir == locked:
            raise PermissionError
        return mkstemp(dir=dir, prefix=prefix)

    folder, mkstemp = make_authority(tmp_path, 1), tempfile.mkstemp
    locked = folder.issue_client("billing")
    monkeypatch.setattr(tempfile, "mkstemp", create_file)
    folder.follow(["b:2"])
    assert [servers_of(one) for one in (tmp_path / "admin", locked)] == ["b:2", f"{HOST}:1"]


@pytest.mark.long
async def test_commands_update_the_profiles(tmp_path, capsys):
    async def run(*words):
        assert await asyncio.to_thread(main, [*words, "--ca", str(pki)]) == 0

    pki = tmp_path / "pki"
    async with tls_cluster(tmp_path, 1) as cluster:
        await run("cluster", "tls", "client", "first", "--cluster", cluster.servers)
        assert servers_of(pki / "client-first") == servers_of(pki / "admin") == cluster.servers
        invitation = ("--host", f"{HOST}:2", "--file", str(tmp_path / "invitation"))
        await run("node", "replace", "1", *invitation, "--profile", str(pki / "admin"))
        assert servers_of(pki / "admin") == f"{cluster.servers},{HOST}:2"
        await run("cluster", "tls", "renew")
        assert servers_of(pki / "client-first") == cluster.servers
        assert "warning: " not in capsys.readouterr().err
    await run("cluster", "tls", "client", "offline")
    assert f"so the profile lists {cluster.servers}" in capsys.readouterr().err
    assert servers_of(pki / "client-offline") == cluster.servers
