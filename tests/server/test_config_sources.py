"""Every configuration key can be set by a flag and by a variable, and mistakes in either stop the start."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from corgi.base.errors import CorgiError
from corgi.cli.main import build, main
from corgi.cli.programs.config_flags import flags_class
from corgi.server.config import KEYS, ServerConfig, gather, load
from corgi.server.config_sources import MAY_BE_EMPTY, flag_of, from_environment, from_flags

LEAST = {"CORGI_NODE": "1", "CORGI_DATA": "d"}


class Future(msgspec.Struct):
    """Keys that a later release might add.

    Attributes:
        tls_required: Whether plaintext is refused.
    """

    tls_required: bool = False
    names: tuple[str, ...] = ()


def parsed_flags(*words: str) -> dict[str, Any]:
    _, bound, _ = build("server").parse_args(["server", *words])
    return dict(vars(bound.arguments["keys"]))


def test_every_key_has_a_flag_and_a_variable_that_give_the_default_back() -> None:
    defaults = {field.name: field.default for field in msgspec.structs.fields(ServerConfig)}
    plain = {key: value for key, value in defaults.items() if value not in (msgspec.NODEFAULT, None, "")}
    texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in plain.items()}
    expected = json.loads(json.dumps(plain))
    flags = parsed_flags(*(f"{flag_of(key)}={text}" for key, text in texts.items()))
    assert tuple(flags) == KEYS
    assert gather(None, {}, flags) == (expected, [])
    assert gather(None, {f"CORGI_{key.upper()}": text for key, text in texts.items()}, {}) == (expected, [])


def test_a_new_key_needs_no_code() -> None:
    environment = {"CORGI_TLS_REQUIRED": "Yes", "CORGI_NAMES": "a, b"}
    assert from_environment(Future, environment) == ({"tls_required": True, "names": ["a", "b"]}, [])
    flags = vars(flags_class(Future)(names='["a,b"]'))
    assert from_flags(Future, flags) == {"names": ["a,b"]}


def test_a_boolean_flag_has_a_negative_form() -> None:
    assert not load(None, LEAST, parsed_flags("--no-kafka-create-topics"))[0].kafka_create_topics


def test_tables_are_given_as_json() -> None:
    members = [{"node": 1, "address": "127.0.0.1:7450", "advertised": "outside:1"}]
    config, _ = load(None, LEAST | {"CORGI_MEMBERS": json.dumps(members)})
    assert config.everyone[0].advertised == "outside:1"


@pytest.mark.parametrize("text", ["secret", '[{"name": "secret"', '["secret"]', '{"secret": 1}', "[" * 100_000])
def test_invalid_credentials_are_not_echoed(text: str) -> None:
    with pytest.raises(CorgiError, match=r"(?i)users") as caught:
        load(None, LEAST | {"CORGI_USERS": text})
    assert "secret" not in caught.value.message + caught.value.hint


@pytest.mark.parametrize(
    ("variable", "hint"),
    [
        ("CORGI_TLS_CRET", "CORGI_TLS_CERT"),
        ("CORGI_TSL_MODE", "CORGI_TLS_MODE"),
        ("CORGI_AUTH", "unset"),
        ("CORGI_FIRST_ADMIN_PASS", "unset"),
        ("CORGI_TLS_EVERYWHERE", "unset"),
    ],
)
def test_a_misspelled_security_variable_stops_the_start(variable: str, hint: str) -> None:
    with pytest.raises(CorgiError, match=variable) as caught:
        load(None, LEAST | {variable: "x"})
    assert hint in caught.value.hint


@pytest.mark.parametrize(("name", "key"), [("NODES", "NODE"), ("LOG_LEVL", "LOG_LEVEL"), ("DTAA", "DATA")])
def test_any_misspelled_key_stops_the_start(name: str, key: str) -> None:
    with pytest.raises(CorgiError, match=f"CORGI_{name} is not a configuration key") as caught:
        load(None, LEAST | {f"CORGI_{name}": "x"})
    assert f"did you mean CORGI_{key}?" in caught.value.hint


@pytest.mark.parametrize(
    "name", ["AUTHOR", "PORT", "PORT_7450_TCP_ADDR", "TLS_SERVICE_HOST", "SERVICE_PORT_METRICS", "HOME"]
)
def test_variables_of_container_platforms_only_warn(name: str) -> None:
    assert len(load(None, LEAST | {f"CORGI_{name}": "x"})[1]) == 1


def test_an_empty_value_stops_the_start(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    for key in sorted(set(KEYS) - MAY_BE_EMPTY):
        path.write_text(f'{key} = ""')
        for sources in ((path, {}, {}), (None, {f"CORGI_{key.upper()}": " "}, {}), (None, {}, {key: ""})):
            with pytest.raises(CorgiError, match="is empty"):
                gather(*sources)


def test_an_empty_value_still_disables_a_listener() -> None:
    assert not load(None, LEAST | {"CORGI_METRICS_LISTEN": "127.0.0.1:1"}, {"metrics_listen": ""})[0].metrics_listen


def test_a_bad_flag_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["server", "--node", "1", "--data", "d", "--spool-bytes", "lots", "--check-config"]) == 2
    assert '--spool-bytes: unable to convert "lots"' in capsys.readouterr().err
