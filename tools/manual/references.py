"""The generated parts of the reference, as Markdown."""

import html
import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pkgutil import resolve_name
from typing import Any

import msgspec
from cyclopts import App, Argument

import corgi
from corgi.base.errors import BY_CODE
from corgi.cli.main import COMMANDS, build
from corgi.server.config import NESTED, ServerConfig
from corgi.server.config_keys import describe_keys
from corgi.server.metric_catalog import SECTIONS
from tools.manual.http_reference import http

ENTRY_POINTS = ("connect", "connect_sync", "embedded")
CLIENT_ATTRIBUTES = ("topics", "groups", "queues", "timers", "nodes")
INTEGRATIONS = ("corgi.contrib.sqlalchemy:Database", "corgi.contrib.otel:traced", "corgi.contrib.otel:trace_headers")
COMMON_OPTIONS = ("--cluster", "--output")  # described once, at the top of the page


def sdk() -> str:
    """Return a mkdocstrings directive for each public name."""
    others = sorted(set(corgi.__all__) - {*ENTRY_POINTS, "Corgi", "sync", "__version__"})
    sections = {
        "Connect": {f"corgi.{name}": getattr(corgi, name) for name in ENTRY_POINTS},
        "Client": {"Corgi": corgi.Corgi},
        "Administration": {f"mq.{name}": _attribute_class(name) for name in CLIENT_ATTRIBUTES},
        "Types": {name: getattr(corgi, name) for name in others},
        "Integrations": {path.replace(":", "."): resolve_name(path) for path in INTEGRATIONS},
    }
    lines = []
    for title, objects in sections.items():
        lines.append(f"## {title}")
        for name, target in objects.items():
            options = f"    options:\n      heading: {name}\n      toc_label: {name}"
            lines.append(f"::: {target.__module__}.{target.__qualname__}\n{options}")
    return "\n\n".join(lines)


def _attribute_class(name: str) -> Any:
    return resolve_name(f"corgi.client.{name}:{name.title()}")


def cli() -> str:
    """Return the help of every command. Only the first name of a command or option is shown, not its aliases."""
    root = build()
    return "\n\n".join(part for name in COMMANDS for part in _command(root[name], ["corgi", name]))


def _command(app: App, words: list[str]) -> Iterator[str]:
    yield f"{'#' * len(words)} {' '.join(words)}"
    if app.default_command is None:
        yield _escape(app.help)
    else:
        yield from _description(app, words)
    for name in app:
        if not name.startswith("-") and name == app[name].name[0]:
            yield from _command(app[name], [*words, name])


def _description(app: App, words: list[str]) -> Iterator[str]:
    summary, _, details = (inspect.getdoc(app.default_command) or "").partition("\n\n")
    details = re.split(r"^(?:Parameters\n-+|Args:)$", details, flags=re.MULTILINE)[0].strip()
    arguments = [one for one in app.assemble_argument_collection(parse_docstring=True) if one.show]
    usage = [_usage(one) for one in arguments if one.is_positional_only() or one.required]
    yield _escape(summary)
    yield f"```text\n{' '.join([*words, *usage])} [OPTIONS]\n\n{details}".rstrip() + "\n```"
    if rows := [_option_row(one) for one in arguments if one.name not in COMMON_OPTIONS]:
        yield _table(("Argument", "Default", "Description"), rows)


def _usage(argument: Argument) -> str:
    return argument.name if argument.required else f"[{argument.name}]"


def _option_row(argument: Argument) -> tuple[str, str, str]:
    names = [argument.name, *(name for name in argument.names if len(name) == 2), *argument.negatives]
    default = argument.field_info.default
    text = _escape(argument.parameter.help or "")
    if choices := [choice for choice in argument.get_choices() or () if choice]:
        text += " One of " + ", ".join(f"`{choice}`" for choice in choices) + "."
    shown = "" if default in (None, "", ()) or default is False else f"`{default}`"
    return ", ".join(f"`{name}`" for name in names), "required" if argument.required else shown, text


def configuration(struct: type[msgspec.Struct]) -> str:
    """Return the table of a struct's keys."""
    rows = []
    for key in describe_keys(struct).values():
        default = "required" if key.default is msgspec.NODEFAULT else ""
        if not default and key.default not in (None, "", ()):
            default = f"`{json.dumps(key.default)}`"
        rows.append((f"`{key.name}`", default, key.accepts, _escape(key.description)))
    return _table(("Key", "Default", "Value", "Description"), rows)


def metrics() -> str:
    """Return a table of metrics for each section of the catalog."""
    parts = []
    for title, section in SECTIONS.items():
        rows = [
            (f"`corgi_{name}{'_total' if info.counter else ''}`", ", ".join(info.labels), _escape(info.help))
            for name, info in section.items()
        ]
        parts += [f"## {title}", _table(("Metric", "Labels", "Description"), rows)]
    return "\n\n".join(parts)


def errors() -> str:
    """Return the table of error codes."""
    rows = [
        (f"`{code}`", str(kind.number), "yes" if kind.retryable else "no", _escape(kind.meaning), _escape(kind.hint))
        for code, kind in sorted(BY_CODE.items())
    ]
    return _table(("Code", "Number", "Retryable", "Meaning", "Hint"), rows)


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def _escape(text: str) -> str:
    """Turn plain text into one line of Markdown."""
    return re.sub(r"[*_|\[\]\\]", r"\\\g<0>", html.escape(" ".join(text.split()), quote=False))


GENERATORS: dict[str, Callable[[], str]] = {
    "sdk": sdk,
    "cli": cli,
    "configuration": partial(configuration, ServerConfig),
    **{name: partial(configuration, struct) for name, struct in NESTED.items()},
    "metrics": metrics,
    "errors": errors,
    "http": partial(http, _table),
}
