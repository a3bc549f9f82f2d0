"""The command-line framework: help, usage, error messages, exit codes and startup time."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import corgi as package
from corgi.base.errors import BY_CODE, CorgiError
from corgi.cli import suggestions
from corgi.cli.exit_codes import Exit, exit_of
from corgi.cli.help import errors as errors_command
from corgi.cli.main import COMMANDS, main
from waiting import PATIENCE_S

pytestmark = pytest.mark.real_processes


def corgi(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "corgi", *arguments], capture_output=True, text=True, timeout=PATIENCE_S, check=False,
        env={**os.environ, **environment},
    )  # fmt: skip


SIGNALLED = """
import signal
from corgi.cli import main, output

signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
main._prepare_streams()
output.print_json("x" * 5_000_000)
signal.setitimer(signal.ITIMER_REAL, 0)
"""


def test_unbuffered_output_is_complete_despite_signals() -> None:
    """Each signal interrupts a write to a full pipe, and Python writes the remainder only if the stream is buffered."""
    done = subprocess.run([sys.executable, "-u", "-c", SIGNALLED], capture_output=True, timeout=PATIENCE_S, check=True)
    assert len(done.stdout) == 5_000_003


def test_help_lists_every_command() -> None:
    done = corgi("--help")
    assert done.returncode == 0
    listed = done.stdout.partition("Commands:")[2].partition("\n\n")[0]
    assert not [name for name in COMMANDS if f"\n  {name} " not in listed]
    assert "\n Operate a cluster:\n  status " in listed


@pytest.mark.parametrize("word", ["--help", "--version", "version"])
def test_help_and_version_are_quick_because_they_load_little(word: str) -> None:
    program = f"import sys; from corgi.cli.main import main; main(['{word}']); sys.exit(' '.join(sys.modules))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    loaded = {name.split(".")[0] for name in done.stderr.split()}
    assert "corgi" in loaded
    assert not loaded & {"asyncio", "cyclopts", "email", "logging", "msgspec", "platform", "rich", "uvloop", "zipfile"}


HELP_OF_EACH = """
import json, sys
from cyclopts import App

App(name="x", result_action="return_value")(["--help"])
known, loaded = set(sys.modules), {}
from corgi.cli.main import main

for command in sys.argv[1:]:
    assert main([command, "--help"]) == 0
    loaded[command] = list(sys.modules.keys() - known)
    known.update(sys.modules)
print(json.dumps(loaded), file=sys.stderr)
"""


@pytest.fixture(scope="module")
def loaded_by_help() -> dict[str, list[str]]:
    """Return the modules that each command's help loads first. `server` comes last, because it may load more."""
    line = [sys.executable, "-c", HELP_OF_EACH, *sorted(COMMANDS, key=lambda command: command == "server")]
    loaded: dict[str, list[str]] = json.loads(subprocess.run(line, capture_output=True, check=True).stderr)
    return loaded


@pytest.mark.parametrize("command", COMMANDS)
def test_command_help_loads_no_runtime_dependencies(command: str, loaded_by_help: dict[str, list[str]]) -> None:
    heavy = {"asyncio", "logging", "msgspec", "ssl", "subprocess", "uvloop", "corgi.wire.messages"}
    if command == "server":
        heavy.remove("msgspec")  # its flags are generated from the configuration's struct
    assert not heavy.intersection(loaded_by_help[command])


def test_version_matches_the_package() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert package.__version__ == project["version"]


def test_missing_command_is_not_a_failure() -> None:
    done = corgi()
    assert (done.returncode, done.stdout) == (Exit.USAGE, "")
    assert "First steps:" in done.stderr


@pytest.mark.parametrize("words", [("errors",), ("errors", "-o", "json"), ("--help",), ("completion", "bash")])
@pytest.mark.long
def test_full_output_device_is_not_an_internal_error(words: tuple[str, ...]) -> None:
    with open("/dev/full", "w", encoding="utf-8") as full:
        done = subprocess.run(
            [sys.executable, "-m", "corgi", *words], stdout=full, stderr=subprocess.PIPE, text=True,
            timeout=PATIENCE_S, check=False,
        )  # fmt: skip
    assert done.returncode == Exit.FAILURE
    error, hint = done.stderr.splitlines()
    assert error == "error: the output cannot be written: No space left on device [output-failed]"
    assert hint.startswith("hint: ")


def test_closed_output_is_reported() -> None:
    words = f"exec {sys.executable} -m corgi errors >&-"
    done = subprocess.run(["sh", "-c", words], stderr=subprocess.PIPE, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == Exit.FAILURE
    assert "[output-failed]" in done.stderr
    assert "fault" not in done.stderr


def test_exit_code_is_set_without_stderr() -> None:
    for redirected in ("2>/dev/full", "2>&-"):
        words = f"exec {sys.executable} -m corgi errors nonsense {redirected}"
        done = subprocess.run(["sh", "-c", words], stdout=subprocess.PIPE, timeout=PATIENCE_S, check=False)
        assert (done.returncode, done.stdout) == (Exit.USAGE, b"")


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_long_help_with_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    text = capsys.readouterr().out
    assert f"Usage: corgi {command}" in text
    assert "xample" in text or command in ("version",)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["servre"], "did you mean: corgi server?"),
        (["zzz"], "see: corgi --help"),
        (["version", "--nope"], "see: corgi version --help"),
        (["errors", "-o", "yaml"], "see: corgi errors --help"),
        (["errors", "no-quorom"], "did you mean no-quorum?"),
        (["dev", "--nodes", "three"], "see: corgi dev --help"),
        (["topic", "show"], "see: corgi topic --help"),
        pytest.param(["topic", "show", "--help"], "see: corgi topic --help", id="help-of-unknown-command"),
        (["consume", "t"], "did you mean: corgi sub?"),
        (["ls"], "did you mean: corgi topic list?"),
        (["sub", "t", "--from-beginning"], "use --start earliest; see: corgi sub --help"),
        (["sub", "t", "--bootstrap-server=x:1"], "use --cluster HOST:PORT; see: corgi sub --help"),
        (
            ["pub", "t", "-m", "hi"],
            "messages are read from a file or stdin, one per line: echo TEXT | corgi pub TOPIC; see: ",
        ),
        (["pub", "t", "hi there"], "check the path; to publish this text, use: echo 'hi there' | corgi pub t"),
    ],
)
def test_usage_errors_end_with_a_hint(words: list[str], told: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == Exit.USAGE
    out, err = capsys.readouterr()
    assert not out
    assert err.startswith("error: ")
    assert f"hint: {told}" in err


def test_extra_arguments_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sub", "t", "u", "v"]) == Exit.USAGE
    assert capsys.readouterr().err.startswith("error: unexpected arguments: u v [invalid-argument]\n")


def test_suggestions_name_existing_commands() -> None:
    for name, words in suggestions.COMMANDS.items():
        assert name.split()[0] in COMMANDS
        assert not set(words) & set(COMMANDS)


@pytest.mark.parametrize(
    "words", [["-o", "json", "errors"], ["--output=json", "errors"], ["-c", "x:1", "-o", "json", "errors", "no-quorum"]]
)
def test_global_options_may_precede_the_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    if "-c" in words:  # this command has no -c, and reports the same error as when -c follows the command
        assert main(words) == Exit.USAGE
        assert "hint: see: corgi errors --help" in capsys.readouterr().err
    else:
        assert main(words) == 0
        assert json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("words", [["-o"], ["-o", "json"], ["--cluster=x:1"]])
def test_options_alone_are_no_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == Exit.USAGE
    assert "error: a command is required [invalid-argument]\nhint: see: corgi --help" in capsys.readouterr().err


def test_every_error_code_is_explained(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["errors", "-o", "json"]) == 0
    assert {row["code"] for row in json.loads(capsys.readouterr().out)} == set(BY_CODE)
    assert main(["errors", "11", "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["code"] == "no-quorum"
    assert main(["errors", "no-quorum"]) == 0
    assert "hint: check which nodes are down: corgi status" in capsys.readouterr().out


@pytest.mark.parametrize("number", ["-1", "0", str(2**31), str(2**63)])
def test_unknown_error_number_is_refused(number: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["errors", number]) == Exit.USAGE
    assert "hint:" in capsys.readouterr().err


def test_every_error_has_an_exit_code() -> None:
    assert {exit_of(CorgiError(code)) for code in BY_CODE} == set(Exit) - {Exit.OK, Exit.UNFINISHED, Exit.NO_RESULT}


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("corgi ")
    assert main(["version", "--output", "json"]) == 0
    assert set(json.loads(capsys.readouterr().out)) == {"corgi", "python"}


def test_no_traceback_reaches_a_user(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def fails(_: object) -> None:
        raise ZeroDivisionError("a\x1b[2J fault")

    monkeypatch.setattr(errors_command, "_find", fails)
    assert main(["errors", "x"]) == Exit.FAILURE
    err = capsys.readouterr().err
    assert err.startswith("error: ZeroDivisionError: a\\x1b[2J fault\nhint: this is a bug in Corgi")
    monkeypatch.setenv("CORGI_TRACEBACK", "1")
    assert main(["errors", "x"]) == Exit.FAILURE
    assert "Traceback" in capsys.readouterr().err


def test_interrupt_is_not_an_internal_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(errors_command, "_find", interrupted)
    assert main(["errors", "x"]) == 130
    assert not capsys.readouterr().err


def test_broken_pipe_is_not_an_internal_error() -> None:
    line = f"{sys.executable} -m corgi errors | head -c 1; echo ${{PIPESTATUS[0]}}"
    done = subprocess.run(["bash", "-c", line], capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    assert done.stdout.endswith("0\n")
    assert not done.stderr


@pytest.mark.long
def test_completion_knows_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", "bash"]) == 0
    script = capsys.readouterr().out
    assert not [name for name in COMMANDS if name not in script]
