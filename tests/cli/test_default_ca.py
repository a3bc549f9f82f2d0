"""Which CA signs a certificate if no ``--ca`` is given."""

from pathlib import Path

import pytest

from corgi.cli.main import main

GATEWAY = ["cluster", "tls", "gateway", "--host", "mq.example.com"]


@pytest.fixture(autouse=True)
def first_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CORGI_PROFILE", raising=False)
    assert main(["cluster", "init", "--nodes", "a.example"]) == 0


@pytest.mark.parametrize(("folder", "profile"), [("restored", ""), ("far/restored", "far/restored/admin")])
def test_default_is_refused_beside_another_cluster(folder, profile, monkeypatch, capsys):
    assert main(["cluster", "init", "--nodes", "a.example", "--dir", folder]) == 0
    if profile:
        monkeypatch.setenv("CORGI_PROFILE", profile)
    assert main(GATEWAY) == 2
    assert f"--ca {folder}" in capsys.readouterr().err
    assert not Path("corgi-cluster/gateway").exists()
    assert main([*GATEWAY, "--ca", "corgi-cluster"]) == 0


def test_profile_in_the_default_folder_selects_it(monkeypatch):
    assert main(["cluster", "init", "--nodes", "a.example", "--dir", "standby"]) == 0
    monkeypatch.setenv("CORGI_PROFILE", "corgi-cluster/admin")
    assert main(GATEWAY) == 0
