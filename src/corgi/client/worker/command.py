"""The command line of ``corgi worker``.

The signature and the docstring of ``worker`` define the options for the parser, the help and the reference. The parser
is argparse, because corgi-client has no other. The help imports this module, so that must stay cheap.
"""

import argparse
import inspect
import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Literal, NoReturn, get_args, get_type_hints, override

from corgi.base.cluster.address import parse_address
from corgi.base.errors import CorgiError
from corgi.base.exit_codes import exit_of
from corgi.base.support.formatting import printable
from corgi.client.transport.command_options import FLAGS, HELP, selected_settings, take_options
lazy from corgi.client.arguments import between, seconds
lazy from corgi.client.consume.run import CONCURRENCY_MAX
lazy from corgi.client.transport.endpoint import build_endpoint
lazy from corgi.client.worker.messages import Plan
lazy from corgi.client.worker.supervisor import supervise

PROCESSES_MAX = 256
_HINT = "see: corgi worker --help"
_SIZE_UNITS = {"MB": 10**6, "GB": 10**9, "MiB": 2**20, "GiB": 2**30}


def worker(
    function: str,
    /,
    *,
    processes: int = 1,
    only: str | None = None,
    concurrency: int | None = None,
    grace: str = "30s",
    memory_limit: str | None = None,
    health: str | None = None,
    stuck_after: str = "60s",
    slow_after: str = "60s",
    log_jobs: bool = False,
    log_format: Literal["text", "json"] = "text",
    log_level: Literal["debug", "info", "warning", "error"] = "info",
    reload: bool = False,
    cluster: str | None = None,
    connection_options: Mapping[str, str] | None = None,
) -> int:
    """Run the jobs of an app, or a function that handles messages, in supervised processes.

    A function receives a connected client, on which it calls mq.run. A plain function gets the synchronous client. A
    process that fails is restarted. SIGTERM or Ctrl-C stops every run gracefully, and a second signal kills the
    processes.

    Example: corgi worker shop.jobs:app --processes 4 --health 127.0.0.1:8081

    Parameters
    ----------
    function
        The app or the function, as MODULE:NAME. The module is in the current folder, or installed.
    processes
        The number of processes.
    only
        Run only these functions of an app, separated by commas.
    concurrency
        How many jobs of an app run at once in each process, instead of the app's setting.
    grace
        How long running handlers may continue at a stop. Their jobs then return to the queue.
    memory_limit
        Replace a process gracefully once its resident memory has exceeded this size, such as 512MiB or 2GiB.
    health
        HOST:PORT on which to serve /livez and /readyz. Port 0 picks a free one.
    stuck_after
        Fail /livez when the event loop of a process has been blocked for this long.
    slow_after
        Log a job that has been running for this long.
    log_jobs
        Log the end of every job.
    log_format
        The format of the log, which goes to stderr.
    log_level
        The lowest level to log, also of the application's own loggers.
    reload
        Restart the processes when a Python file in the current folder changes. For development.
    cluster
        HOST[:PORT],…, a URL or a profile name.
    """
    if os.name != "posix":
        raise CorgiError("invalid-argument", "corgi worker needs POSIX signals", hint="run it in WSL or a container")
    check_path(function)
    connection = dict(connection_options or {})
    build_endpoint(selected_settings(cluster, connection, checks_hosts=False))  # reports a mistake before any start
    plan = Plan(
        function=function,
        cluster=cluster,
        connection=connection,
        processes=between(processes, "--processes", 1, PROCESSES_MAX),
        only=None if only is None else only.split(","),
        concurrency=None if concurrency is None else between(concurrency, "--concurrency", 1, CONCURRENCY_MAX),
        grace_s=seconds(grace, "--grace", zero=True),
        memory_bytes_max=None if memory_limit is None else _size(memory_limit),
        stuck_s=seconds(stuck_after, "--stuck-after"),
        slow_s=seconds(slow_after, "--slow-after"),
        log_jobs=log_jobs,
        log_format=log_format,
        log_level=log_level,
        reload=reload,
    )
    return supervise(plan, None if health is None else _listen_address(health))


def check_path(path: str) -> None:
    """Raise "invalid-argument" unless this names an object in a module."""
    module, _, name = path.partition(":")
    if module.endswith(".py") or not all(map(str.isidentifier, [*module.split("."), *name.split(".")])):
        hint = "for the app or function serve in shop/workers.py, write shop.workers:serve"
        raise CorgiError("invalid-argument", f"{path!r} is not MODULE:FUNCTION", hint=hint)


def main(words: Sequence[str]) -> int:
    """Run the command with the words after ``worker``, and return its exit code."""
    try:
        given: dict[str, str] = {}
        parsed, unknown = _parser().parse_known_args(take_options(words, set(FLAGS), given))
        if unknown:  # a value is never shown, because it may be a password
            what = f"option {unknown[0].partition('=')[0]}" if unknown[0].startswith("--") else "argument"
            raise CorgiError("invalid-argument", f"unrecognized {what}")
        options = vars(parsed)
        return worker(options.pop("function"), **options, connection_options=given)
    except SystemExit:  # argparse has printed the help
        return 0
    except KeyboardInterrupt:  # before the supervisor handles signals
        return 130
    except CorgiError as error:
        hint = _HINT if error.code == "invalid-argument" and error.hint == error.kind.hint else error.hint
        sys.stderr.write(printable(f"error: {error.message} [{error.code}]\nhint: {hint}\n"))
        return exit_of(error)


class _Parser(argparse.ArgumentParser):
    @override
    def error(self, message: str) -> NoReturn:
        raise CorgiError("invalid-argument", message)

    @override
    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        return f"{super().format_help(formatter).replace('usage:', 'Usage:', 1)}\nconnection options:\n{HELP}\n"


def _parser() -> _Parser:
    about, _, described = (inspect.getdoc(worker) or "").partition("\nParameters\n----------\n")
    helps = dict(re.findall(r"^(\w+)\n +(.+)", described, re.MULTILINE))
    usage = "corgi worker MODULE:FUNCTION [OPTIONS]"
    parser = _Parser(usage=usage, description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.allow_abbrev = False
    parser.add_argument("function", metavar="MODULE:FUNCTION", help=helps.get("function"))
    types = get_type_hints(worker)
    for name, default in (worker.__kwdefaults__ or {}).items():
        flag = f"--{name.replace('_', '-')}"
        text = helps.get(name, "") + (f" Default: {default}." if default else "")
        if name == "cluster":
            parser.add_argument(flag, "-c", help=argparse.SUPPRESS)
        elif default is False:
            parser.add_argument(flag, action="store_true", help=text)
        elif name != "connection_options":
            choices = [one for one in get_args(types[name]) if isinstance(one, str)] or None
            kind = int if int in (types[name], *get_args(types[name])) else str
            parser.add_argument(flag, type=kind, choices=choices, default=default, help=text)
    return parser


def _size(text: str) -> int:
    found = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?([MG]i?B)", text, re.ASCII)
    if found is None or not float(found[1]):
        raise CorgiError("invalid-argument", f"--memory-limit must be a size like 512MiB or 2GiB, not {text!r}")
    return int(float(found[1]) * _SIZE_UNITS[found[2]])


def _listen_address(text: str) -> tuple[str, int]:
    if text.endswith(":0"):
        return parse_address(f"{text[:-1]}1", what="--health").host, 0
    return parse_address(text, what="--health")
