"""How arguments, URLs, profiles and the environment select a cluster and an identity."""

from pathlib import Path
from typing import Any

import pytest
from cyclopts import App
from hypothesis import given
from hypothesis import strategies as st

from corgi import TLS, CorgiError
from corgi.cli import connection_options
from corgi.cli.connection import ClusterOption, endpoint_of
from corgi.client.core.links import Address
from corgi.client.transport.endpoint import Endpoint, resolve

PROFILES = """
[prod]
servers = "a:1,b:2"
ca = "pki/ca.crt"
user = "ann"
password_file = "password"

[misspelt]
servers = "a:1"
tsl = true
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "clusters.toml").write_text(PROFILES)
    (tmp_path / "password").write_text("secret\n")
    (tmp_path / "profile.toml").write_text('servers = "c:3"\ntls = true\ntoken = "secret"\n')
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "clusters.toml"))
    monkeypatch.delenv("CORGI_CLUSTER", raising=False)
    return tmp_path


def test_a_url_holds_addresses_files_and_credentials() -> None:
    found = resolve("corgis://ann:p%40ss@a:1,[::1]:2,c/?ca=/pki/c+a.crt&cert=me.crt")
    addresses = (Address("a", 1), Address("::1", 2), Address("c", 7450))
    assert found == Endpoint(addresses, TLS(ca="/pki/c+a.crt", cert="me.crt"), "ann", "p@ss")
    assert "p@ss" not in repr(found)
    assert resolve("corgi://a:1,corgi://b:2") == resolve(["corgi://a:1", "b:2"]) == resolve("a:1,b:2")


@given(st.text(min_size=1), st.text(min_size=1), st.booleans())
def test_an_endpoint_survives_its_url(name: str, secret: str, with_token: bool) -> None:
    credentials = ("", "", secret) if with_token else (name, secret, "")
    endpoint = Endpoint((Address("a", 1), Address("::1", 2)), TLS(ca=name), *credentials)
    assert resolve(endpoint.url()) == endpoint


@pytest.mark.parametrize(
    ("servers", "arguments"),
    [
        ("corgi://ann:secret@a:1?ca=ca.crt", {}),
        ("corgis://ann:secret@a:1?cafile=ca.crt", {}),
        ("corgis://a:1?ca=", {}),
        ("corgis://ann:secret@a:port", {}),
        ("corgis://ann:secret?x@a:1", {}),
        ("https://ann:secret@a:1", {}),
        ("ann:secret@a:1", {}),
        ("corgi://a:1,corgis://b:2", {}),
        ("a:1", {"user": "ann"}),
        ("a:1", {"password": "secret"}),
        ("a:1", {"password": b"secret", "user": "ann"}),
        ("a:1", {"token": ""}),
        ("a:1", {"token": "secret", "user": "ann", "password": "secret"}),
        ("a:1", {"tls": "yes"}),
        ("a:1", {"tls": TLS(key="me.key")}),
    ],
)
def test_mistakes_are_refused_without_quoting_secrets(servers: str, arguments: dict[str, Any]) -> None:
    with pytest.raises(CorgiError, match="invalid-argument") as raised:
        resolve(servers, **arguments)
    assert "secret" not in str(raised.value)


def test_profiles_by_name_and_by_path(folder: Path) -> None:
    prod = resolve(profile="prod")
    assert (prod.servers, prod.tls, prod.password) == ("a:1,b:2", TLS(ca=str(folder / "pki/ca.crt")), "secret")
    assert resolve(profile=folder) == resolve(profile=f"{folder}/profile.toml") == resolve("corgis://c:3?token=secret")
    assert resolve("z:9", profile="prod", token="other") == Endpoint((Address("z", 9),), prod.tls, token="other")
    with pytest.raises(CorgiError, match="without a password"):
        resolve(profile="prod", user="bob")
    with pytest.raises(CorgiError, match="unknown key 'tsl'"):
        resolve(profile="misspelt")
    with pytest.raises(CorgiError, match="known names are misspelt, prod"):
        resolve(profile="dev")


@pytest.mark.usefixtures("folder")
def test_the_environment_applies_only_if_the_program_names_no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CORGI_PROFILE", "prod")
    monkeypatch.setenv("CORGI_TOKEN", "mine")
    assert (resolve().servers, resolve().user, resolve().token) == ("a:1,b:2", "", "mine")
    assert resolve("z:9") == Endpoint((Address("z", 9),))
    assert resolve(profile="prod").user == "ann"
    monkeypatch.setenv("CORGI_CA_FILE", "")
    with pytest.raises(CorgiError, match="CORGI_CA_FILE is empty"):
        resolve()


@pytest.mark.usefixtures("folder")
def test_command_line_options_override_variables_which_override_the_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App()

    @app.command
    def show(*, user: str = "", cluster: ClusterOption = None) -> None: ...

    monkeypatch.setenv("CORGI_CA_FILE", "variable.crt")
    monkeypatch.setenv("CORGI_PASSWORD", "variable")
    words = ["show", "--user", "own", "--tls-cert=me.crt", "--profile", "prod", "--", "--token", "text"]
    with connection_options.taken(app, words, ["--user", "bob"]) as rest:
        assert rest == ["show", "--user", "own", "--", "--token", "text"]
        found = endpoint_of("z:9")
    assert found == Endpoint((Address("z", 9),), TLS(ca="variable.crt", cert="me.crt"), "bob", "variable")
