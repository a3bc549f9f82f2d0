"""The options of `corgi worker`, and how it finds the function."""

import functools
import os
import sys

import pytest
from worker_plans import plan

from corgi import CorgiError
from corgi.cli.main import main
from corgi.client.transport.command_options import selected_settings
from corgi.client.worker.loading import find, function_of, is_async
from corgi.client.worker.sources import SourceFiles

APPLICATION = """
number = 3
async def serve(mq): ...
def without_client(): ...
class App:
    def serve(self, mq, debug=False): ...
app = App()
"""


@pytest.fixture
def calls(monkeypatch):
    """The arguments of each start of the supervisor."""
    calls = []
    monkeypatch.setattr("corgi.client.worker.command.supervise", lambda *arguments: calls.append(arguments) or 0)
    return calls


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    (tmp_path / "worker_app.py").write_text(APPLICATION)
    (tmp_path / "lacks_a_library.py").write_text("import no_such_library")
    (tmp_path / "has_a_typo.py").write_text("def serve(mq)")
    (tmp_path / "exits_early.py").write_text("raise SystemExit(0)")
    yield tmp_path
    sys.modules.pop("worker_app", None)


def test_options_become_the_plan(calls):
    options = "--processes 3 --grace 2m --memory-limit 1.5GiB --health [::1]:0 --log-jobs --log-format json --reload"
    assert main(["worker", "shop.workers:serve", *options.split()]) == 0
    [(plan, health)] = calls
    assert (plan.processes, plan.grace_s, plan.memory_bytes_max, health) == (3, 120, 3 * 2**29, ("::1", 0))
    assert (plan.log_jobs, plan.log_format, plan.reload) == (True, "json", True)


def test_connection_comes_from_options_variables_and_profile(calls, tmp_path, monkeypatch):
    (tmp_path / "profile.toml").write_text('servers = "127.0.0.1:1"\nuser = "anna"\npassword = "of the profile"')
    monkeypatch.setenv("CORGI_PROFILE", str(tmp_path))
    monkeypatch.setenv("CORGI_PASSWORD", "of the variable")
    main(["worker", "app:serve"])
    main(["--user", "bob", "-c", "127.0.0.1:2", "worker", "app:serve", "--password=of the option"])
    assert [selected_settings(plan.cluster, plan.connection) for plan, _ in calls] == [
        {"servers": "127.0.0.1:1", "user": "anna", "password": "of the variable"},
        {"servers": "127.0.0.1:2", "user": "bob", "password": "of the option"},
    ]


def test_host_name_is_not_resolved_at_the_start(calls, monkeypatch):
    monkeypatch.delattr("socket.getaddrinfo")
    assert main(["worker", "app:serve", "--cluster", "later"]) == 0
    assert selected_settings("later", {}, checks_hosts=False)["servers"] == "later:7450"


@pytest.mark.parametrize("words", ["app:serve --pasword secret", "--pasword=secret app:serve", "app:serve -psecret"])
def test_value_of_an_unknown_option_is_not_shown(capsys, words):
    assert main(["worker", *words.split()]) == 2
    assert "secret" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "MODULE:FUNCTION"),
        ("app", "write shop.workers:serve"),
        ("app.py:serve", "write shop.workers:serve"),
        ("shop/workers:serve", "write shop.workers:serve"),
        ("app:serve --processes 0", "--processes"),
        ("app:serve --processes many", "--processes"),
        ("app:serve --process 2", "unrecognized"),
        ("app:serve --grace 30", "a duration like"),
        ("app:serve --memory-limit 512", "a size like"),
        ("app:serve --memory-limit 0MiB", "a size like"),
        ("app:serve --health 8081", "host:port"),
        ("app:serve --log-format xml", "json"),
        ("app:serve --user anna", "without a password"),
    ],
)
def test_invalid_option_starts_nothing(calls, capsys, words, expected):
    assert main(["worker", *words.split()]) == 2
    assert expected in capsys.readouterr().err
    assert not calls


def load(path):
    return function_of(find(path), plan(function=path))


@pytest.mark.parametrize("path", ["worker_app:serve", "worker_app:app.serve"])
def test_function_is_found_in_the_current_folder(folder, path):
    assert load(path).__name__ == "serve"


@pytest.mark.parametrize(
    ("path", "expected", "has_traceback"),
    [
        ("absent:serve", "there is no module 'absent' in", False),
        ("absent.workers:serve", "there is no module 'absent.workers' in", False),
        ("lacks_a_library:serve", "No module named 'no_such_library'", True),
        ("has_a_typo:serve", "SyntaxError", True),
        ("exits_early:serve", "SystemExit", True),
        ("worker_app:serv", "did you mean 'serve'", False),
        ("worker_app:number", "not a function of one argument", False),
        ("worker_app:without_client", "not a function of one argument", False),
    ],
)
def test_wrong_function_is_explained(folder, caplog, path, expected, has_traceback):
    with pytest.raises(CorgiError, match=expected):
        load(path)
    assert ("Traceback" in caplog.text) == has_traceback


def test_wrapped_coroutine_functions_get_the_asyncio_client():
    async def serve(mq, debug=False): ...

    class Application:
        async def __call__(self, mq): ...

    decorated = functools.wraps(serve)(lambda mq: serve(mq))  # noqa: PLW0108 - a plain wrapper
    assert all(map(is_async, [serve, functools.partial(serve, debug=True), Application(), decorated]))
    assert not is_async(lambda mq: None)


def test_reload_watches_only_the_applications_sources(folder):
    files = SourceFiles(str(folder))
    for name in (".venv/a.py", "env/site-packages/a.py", "shop/notes.txt", "shop/.#a.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    assert not files.changed()
    path = folder / "shop" / "mail.py"
    for change in (path.touch, lambda: os.utime(path, (1, 1)), path.unlink):
        change()
        assert (files.changed(), files.changed()) == (str(path), "")
