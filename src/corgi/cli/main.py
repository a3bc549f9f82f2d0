"""The ``corgi`` entry point: lazy loading of subcommands, and conversion of errors to messages and exit codes.

Tracebacks are shown only if CORGI_TRACEBACK is set.
"""

import atexit
import errno
import gc
import io
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import TextIO
lazy import difflib
lazy import traceback

lazy from cyclopts import (
    App,
    CycloptsError,
    MissingArgumentError,
    UnknownCommandError,
    UnknownOptionError,
    UnusedCliTokensError,
)

from corgi.base.errors import CorgiError, write_error
from corgi.cli import connection_options
from corgi.cli.exit_codes import INTERRUPTED, TERMINATED, Exit, TerminatedError, exit_of
from corgi.cli.terminal import discard_output, print_error, printable, say
lazy from corgi.cli.suggestions import suggest_command, suggest_option
lazy from corgi.cli.version_info import release_line
lazy from corgi.client.worker.command import main as run_worker
lazy from corgi.wire.codec import Codec

_BY_TASK = {
    "Run": {
        "dev": ("corgi.cli.programs.dev:dev", "Run a local cluster in the foreground."),
        "server": ("corgi.cli.programs.server:server", "Run one node."),
        "gateway": ("corgi.cli.programs.gateway:gateway", "Serve the HTTP API and the web console."),
        "worker": ("corgi.cli.programs.worker:app", "Run the jobs of an app or a function, in supervised processes."),
    },
    "Publish and read": {
        "topic": ("corgi.cli.messages.topic:app", "Create, list, describe, alter, trim and delete topics."),
        "pub": ("corgi.cli.messages.pub:pub", "Publish lines from stdin or a file."),
        "sub": ("corgi.cli.messages.sub:sub", "Print messages as they arrive."),
        "get": ("corgi.cli.messages.get:get", "Print the newest message of a key."),
        "timer": ("corgi.cli.messages.timer:app", "List and cancel delayed messages."),
        "schedule": ("corgi.cli.messages.schedule:app", "Create, list and delete recurring messages."),
        "tx": ("corgi.cli.messages.tx:app", "List open transactions; commit or roll back prepared messages."),
    },
    "Manage jobs and consumers": {
        "app": ("corgi.cli.jobs.apps:app", "Compare the cluster with an app's functions, and store what they declare."),
        "job": ("corgi.cli.jobs.job:app", "Submit jobs, wait for results, and list or steer jobs."),
        "queue": ("corgi.cli.jobs.queue:app", "Inspect and manage the queues of a topic."),
        "group": ("corgi.cli.consumers.group:app", "List, describe, filter, reset and delete consumer groups."),
        "dlq": ("corgi.cli.jobs.dlq:app", "List, replay, retry and drop dead letters."),
        "trace": ("corgi.cli.jobs.trace:trace", "Show the processing history of messages."),
        "events": ("corgi.cli.jobs.events:events", "Stream delivery, failure and dead-letter events."),
    },
    "Control access": {
        "login": ("corgi.cli.access.login:login", "Log in through an identity provider."),
        "logout": ("corgi.cli.access.login:logout", "Delete and revoke the saved login."),
        "user": ("corgi.cli.access.user:app", "Manage users and their permissions."),
        "token": ("corgi.cli.access.token:app", "Create, list and revoke login tokens."),
    },
    "Operate a cluster": {
        "status": ("corgi.cli.operations.status:status", "Show the health of the nodes and Paxos groups."),
        "node": ("corgi.cli.operations.node:app", "List, invite, drain, remove and replace the nodes of a cluster."),
        "cluster": (
            "corgi.cli.operations.cluster:app",
            "Create a cluster; manage TLS, replica moves and the feature level.",
        ),
        "kubernetes": (
            "corgi.cli.operations.kubernetes:app",
            "Create the Helm chart's certificates; run and resize its nodes.",
        ),
        "backup": ("corgi.cli.copies.backup:app", "Take, list, verify, prune and restore backups."),
        "store": ("corgi.cli.copies.store:app", "Inspect, verify and move the object store that holds old messages."),
        "mirror": (
            "corgi.cli.copies.mirror:app",
            "Copy topics from Kafka or another Corgi cluster, with their offsets.",
        ),
        "support-bundle": (
            "corgi.cli.operations.support_bundle:support_bundle",
            "Collect diagnostics for a bug report.",
        ),
    },
    "Measure and test": {
        "bench": ("corgi.cli.harnesses.bench.commands:app", "Measure throughput, latency, failover and memory."),
        "sim": ("corgi.cli.harnesses.sim:sim", "Run clusters in the deterministic simulator."),
        "chaos": (
            "corgi.cli.harnesses.chaos:chaos",
            "Inject faults into a local cluster and verify the client history.",
        ),
        "check": ("corgi.cli.harnesses.check:check", "Verify a recorded history of Corgi or another broker."),
    },
    "Get help": {
        "errors": ("corgi.cli.help.errors:errors", "Explain an error code."),
        "completion": ("corgi.cli.help.completion:completion", "Print a completion script for your shell."),
        "version": ("corgi.cli.help.version:version", "Show the version."),
    },
}
COMMANDS = {name: command for commands in _BY_TASK.values() for name, command in commands.items()}

_GROUPS = (
    "topic",
    "queue",
    "app",
    "job",
    "timer",
    "schedule",
    "group",
    "tx",
    "dlq",
    "user",
    "token",
    "node",
    "cluster",
    "kubernetes",
    "backup",
    "store",
    "mirror",
    "bench",
)
# Client commands that decode in one thread, and run none of the user's code.
_PLAIN_CLIENTS = frozenset(
    {*_BY_TASK["Publish and read"], *_BY_TASK["Manage jobs and consumers"], "user", "token", "status", "node"} - {"app"}
)
YOUNG_OBJECTS = 20_000  # allocations between garbage collections; the default of 700 slows imports by a fifth
STDIN = "/dev/stdin"
_COMMON = ("-o", "--output", "-c", "--cluster")
_UNWRITABLE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EBADF)

_ABOUT = """\
Corgi, a replicated message broker.

Usage: corgi COMMAND [OPTIONS]

First steps:
  corgi dev                                    start a local three-node cluster
  corgi topic create flights --partitions 8    then, in another terminal
  echo hello | corgi pub flights
  corgi sub flights --start earliest

Commands:
{commands}

Use COMMAND --help for examples, and --output json for scripts. Data goes to stdout, messages to stderr.
Exit codes: 0 ok, 1 failure, 2 usage, 3 unhealthy, 4 denied, 5 unreachable.

Connection options of every client command (default: the `corgi dev` cluster):
{options}"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Without ``arguments``, it is the main routine of the process."""
    early, words = _command_first(list(sys.argv[1:] if arguments is None else arguments))
    if arguments is None:
        _shorten_start(words[0] if words else "")
    _prepare_streams()
    try:
        code = _run(words, early)
        sys.stdout.flush()
    except BrokenPipeError:
        discard_output(sys.stdout)
        return Exit.OK
    except KeyboardInterrupt as interrupt:
        return TERMINATED if isinstance(interrupt, TerminatedError) else INTERRUPTED
    except Exception as error:  # noqa: BLE001 - print a message instead of a traceback
        return _with_traceback(_report(_output_error(_first(error)), words))
    return code


def build(first: str = "") -> App:
    """Build the cyclopts application. Only the command ``first`` is loaded, or all commands if it is empty."""
    app = App(
        name="corgi",
        version_flags=[],
        help_format="plaintext",
        result_action="return_value",
        exit_on_error=False,
        print_error=False,
        suppress_keyboard_interrupt=False,
    )
    for name, (path, summary) in COMMANDS.items():
        if not first:
            module, _, attribute = path.partition(":")
            app.command(getattr(import_module(module), attribute), name=name)
        elif name == first:
            app.command(path, name=name)
        else:
            app.command(path, name=name, help=summary)
    return app


def _shorten_start(command: str) -> None:
    """Change the settings of a process that runs only this command."""
    gc.set_threshold(YOUNG_OBJECTS)
    atexit.register(gc.freeze)  # the final collection would only scan modules
    if command in _PLAIN_CLIENTS:
        gc.disable()  # until it has connected: imports leave no garbage
        Codec.is_lazy = True


def _command_first(words: list[str]) -> tuple[list[str], list[str]]:
    """Return the connection options that precede the command, and the other words.

    --cluster and --output move from before the command to the end, or to just before "--".
    """
    moved: list[str] = []
    early: list[str] = []
    while words and (flag := words[0].partition("=")[0]) in (*_COMMON, *connection_options.FLAGS):
        count = connection_options.word_count(words[0])
        (moved if flag in _COMMON else early).extend(words[:count])
        words = words[count:]
    if not words:
        return early, moved
    end = words.index("--") if "--" in words else len(words)
    return early, [*words[:end], *moved, *words[end:]]


def _run(words: list[str], early: list[str]) -> int:
    if not words or words[0] in ("--help", "-h", "help"):
        return _print_help(sys.stdout if words else sys.stderr)
    if words in (["--version"], ["version"]):
        return _print_version()
    if words[0] == "--version":
        words[0] = "version"
    if words[0].partition("=")[0] in _COMMON:
        raise CorgiError("invalid-argument", "a command is required", hint="see: corgi --help")
    if words[0] not in COMMANDS:
        raise _unknown_command(words[0])
    if words[0] == "worker":
        return run_worker([*early, *words[1:]])
    words = _stdin_named(words)
    try:
        app = build(words[0])
        with connection_options.taken(app, words, early) as words:
            result = app(words)
    except CycloptsError as error:
        print_error(_usage_error(error, words))
        return Exit.USAGE
    return result if isinstance(result, int) else Exit.OK


def _stdin_named(words: list[str]) -> list[str]:
    """Replace a file argument "-" with /dev/stdin, because cyclopts would parse it as an option."""
    end = words.index("--") if "--" in words else len(words)
    before = ("", *words)
    return [
        STDIN if word == "-" and n < end and (before[n] == "--config" or before[n][:1] != "-") else word
        for n, word in enumerate(words)
    ]


def _help_hint(words: Sequence[str]) -> str:
    grouped = words[0] in _GROUPS and len(words) > 1 and words[1].replace("-", "").isalpha() and words[1][0] != "-"
    return f"see: corgi {' '.join(words[: 2 if grouped else 1])} --help"


def _usage_error(error: CycloptsError, words: Sequence[str]) -> CorgiError:
    message, hint = str(error).strip(), _help_hint(words)
    if isinstance(error, UnknownCommandError):
        hint = _help_hint(words[:1])
    elif isinstance(error, UnknownOptionError):
        hint = "; ".join(filter(None, (suggest_option(words), hint)))
    elif isinstance(error, MissingArgumentError) and error.argument is not None and not error.argument.tokens:
        message = message if error.keyword else f"{error.argument.name} is missing"
    elif isinstance(error, UnusedCliTokensError):
        message = f"unexpected arguments: {' '.join(error.unused_tokens or ())}"
    return CorgiError("invalid-argument", message, hint=hint)


def _unknown_command(word: str) -> CorgiError:
    near = suggest_command(word) or next(iter(difflib.get_close_matches(word, COMMANDS, n=1)), "")
    hint = f"did you mean: corgi {near}?" if near else "see: corgi --help"
    return CorgiError("invalid-argument", f"unknown command {word!r}", hint=hint)


def _print_help(stream: TextIO) -> int:
    """Print the top-level help without importing cyclopts or rich, which keeps it fast."""
    sections = []
    for task, of_task in _BY_TASK.items():
        lines = [f"  {name:<14} {summary}" for name, (_, summary) in of_task.items()]
        sections.append("\n".join([f" {task}:", *lines]))
    commands = "\n".join(sections)  # scripts read the names from "Commands:" up to the next empty line
    stream.write(_ABOUT.format(commands=commands, options=connection_options.HELP) + "\n")
    return Exit.OK if stream is sys.stdout else Exit.USAGE


def _print_version() -> int:
    """Print the version without importing cyclopts or rich."""
    print(release_line())
    return Exit.OK


def _first(error: Exception) -> Exception:
    """Return the error itself, or the first error of an exception group."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


def _report(error: Exception, words: Sequence[str]) -> Exit:
    if isinstance(error, CorgiError):
        error = write_error(error, in_doubt=error.in_doubt)  # also for the requests of mirrors and backups
        if error.code == "invalid-argument" and error.hint == error.kind.hint and words and words[0] in COMMANDS:
            error = CorgiError(error.code, error.message, hint=_help_hint(words))
        print_error(error)
        return exit_of(error)
    say(f"error: {type(error).__name__}: {printable(str(error))}")
    say("hint: this is a bug in Corgi; rerun the command with CORGI_TRACEBACK=1 and report the traceback")
    return Exit.FAILURE


def _with_traceback(code: Exit) -> Exit:
    if os.environ.get("CORGI_TRACEBACK"):
        traceback.print_exc()
    return code


def _prepare_streams() -> None:
    """Replace closed or unbuffered standard streams.

    Writes to a closed stdout must fail, while messages to a closed stderr are dropped. An unbuffered stdout would lose
    data after a partial write to a pipe.
    """
    if sys.stdout is None:
        sys.stdout = open(os.open(os.devnull, os.O_RDONLY), "w", encoding="utf-8")  # noqa: SIM115 - open until exit
    elif isinstance(raw := getattr(sys.stdout, "buffer", None), io.FileIO) and raw.fileno() == 1:  # PYTHONUNBUFFERED
        whole = io.BufferedWriter(io.FileIO(1, "w", closefd=False))
        sys.stdout = io.TextIOWrapper(whole, sys.stdout.encoding, sys.stdout.errors, line_buffering=True)
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - open until exit


def _output_error(error: Exception) -> Exception:
    """Convert a failed write to stdout or a report file into "output-failed". A failed open names its file."""
    if isinstance(error, OSError) and error.filename is None and error.errno in _UNWRITABLE:
        discard_output(sys.stdout)
        return CorgiError("output-failed", f"the output cannot be written: {error.strerror}")
    return error
