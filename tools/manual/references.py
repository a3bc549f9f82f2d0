"""The generated parts of the reference, as Markdown."""

import ast
import asyncio
import inspect
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

import msgspec
from cyclopts import App, Argument

import corgi
from corgi import integration
from corgi.base import levels
from corgi.base.errors import BY_CODE
from corgi.base.support.formatting import format_bytes
from corgi.base.topics.topic_settings import PUBLIC
from corgi.broker.kafka.topic_keys import CORGI_KEYS, FORMER_KEYS, KAFKA_KEYS, Applied, Treatment
from corgi.broker.node.limit_table import LIMITS
from corgi.cli.main import COMMANDS, build
from corgi.client.core.options import ClientOptions
from corgi.client.transport.shell import Shell
from corgi.server.config import NESTED, ServerConfig
from corgi.server.config_keys import describe_keys
from corgi.server.metric_catalog import SECTIONS
from tools.manual.http_reference import http
from tools.manual.markdown import definitions, escape, names, table
from tools.manual.sdk_reference import describe

ENTRY_POINTS = ("connect", "connect_sync", "embedded")
INTEGRATIONS = (
    "corgi.contrib.sqlalchemy.Database",
    "corgi.contrib.sqlalchemy.StoredOutbox",
    "corgi.contrib.sqlalchemy.AsyncStoredOutbox",
    "corgi.contrib.sqlalchemy.stored_outbox_table",
    "corgi.contrib.sqlalchemy.OutboxStatus",
    "corgi.contrib.sqlalchemy.Outbox",
    "corgi.contrib.sqlalchemy.AsyncOutbox",
    "corgi.contrib.sqlalchemy.outbox_table",
    "corgi.contrib.otel.traced",
    "corgi.contrib.otel.trace_headers",
)
KEYWORD_TYPES = {"Roles": "corgi.client.admin.users"}  # they describe keyword arguments, and are not exported
COMMON_OPTIONS = ("--cluster", "--output")  # described once, at the top of the page
PLAIN_EXAMPLE = re.compile(r"^Example: corgi[ a-z]+(?:\n\n|\Z)", re.MULTILINE)  # it only repeats the usage line
ARGUMENT_COLUMNS = ("Argument", "Default", "Description")

Row = tuple[str, str, str]


def sdk() -> str:
    """Return a section for each public name."""
    return describe(sdk_sections())


def sdk_sections() -> dict[str, dict[str, str]]:
    """Return the import path of each public object, by section and heading."""
    modules = _public_modules() | KEYWORD_TYPES
    others = sorted({*corgi.__all__, *KEYWORD_TYPES} - {*ENTRY_POINTS, "Corgi", "sync", "__version__"})
    return {
        "Connect": {f"corgi.{name}": _path(getattr(corgi, name)) for name in ENTRY_POINTS},
        "Client": {"Corgi": _path(corgi.Corgi)},
        "Administration": {f"mq.{name}": _path(kind) for name, kind in client_attributes().items()},
        "Types": {name: f"{modules[name]}.{name}" for name in others},
        "Integrations": {path: path for path in INTEGRATIONS},
        "Writing an integration": {f"integration.{name}": f"corgi.integration.{name}" for name in integration.__all__},
    }


def _public_modules() -> dict[str, str | None]:
    """Return the module from which `corgi` imports each name."""
    imports = [node for node in ast.parse(inspect.getsource(corgi)).body if isinstance(node, ast.ImportFrom)]
    return {alias.name: node.module for node in imports for alias in node.names}


def client_attributes() -> dict[str, type]:
    """Return the types of the public attributes of a client, which is created but never connected."""

    async def create() -> corgi.Corgi:
        return corgi.Corgi(Shell(ClientOptions(), ()), corgi.Endpoint(()))

    return {name: type(value) for name, value in sorted(vars(asyncio.run(create())).items()) if name[0] != "_"}


def _path(target: Any) -> str:
    return f"{target.__module__}.{target.__qualname__}"


@cache
def cli() -> str:
    """Return the help of every command."""
    root = build()
    return "\n\n".join(filter(None, (part for name in COMMANDS for part in _family(root[name], name))))


def _family(app: App, name: str) -> Iterator[str]:
    """Describe a command and its subcommands. An argument that several of them share is described once."""
    commands = list(_commands(app, ["corgi", name]))
    counts = Counter(row for command, _ in commands for row in _rows(command))
    repeated = [row for row, count in counts.most_common() if count > 1]
    shared = {row[0]: row for row in reversed(repeated)}  # the most frequent meaning of each name
    for command, words in commands:
        yield f"{'#' * len(words)} {' '.join(words)}"
        yield from _description(command, words, shared)
        if command is app and shared:
            yield "Several of these commands take:"
            yield definitions(ARGUMENT_COLUMNS, [row for row in counts if row in shared.values()])


def _commands(app: App, words: list[str]) -> Iterator[tuple[App, list[str]]]:
    yield app, words
    for name in app:
        if not name.startswith("-") and name == app[name].name[0]:
            yield from _commands(app[name], [*words, name])


def _description(app: App, words: list[str], shared: dict[str, Row]) -> Iterator[str]:
    if app.default_command is None:
        yield escape(app.help)
        return
    summary, _, details = (inspect.getdoc(app.default_command) or "").partition("\n\n")
    details = re.split(r"^(?:Parameters\n-+|Args:)$", details, flags=re.MULTILINE)[0].strip()
    details = PLAIN_EXAMPLE.sub("", details).strip()
    usage = [_usage(one) for one in _arguments(app) if one.is_positional_only() or one.required]
    yield escape(summary)
    if text := "\n\n".join(filter(None, [" ".join([*words, *usage]) if usage else "", details])):
        yield f"```text\n{text}\n```"
    keys = [one for one in _arguments(app) if _is_configuration_key(one)]
    rows = [row for row in _rows(app) if row not in map(_option_row, keys)]
    yield definitions(ARGUMENT_COLUMNS, [row for row in rows if row not in shared.values()])
    if options := [row[0] for row in rows if row in shared.values() and row[0].startswith("`-")]:
        yield f"Shared options: {', '.join(options)}."
    if keys:
        flags = ", ".join(_option_row(one)[0] for one in keys)
        yield f"These options set the [configuration keys](configuration.md#keys) of the same names: {flags}."


@cache
def _key_descriptions() -> set[tuple[str, str]]:
    return {(f"--{key.name.replace('_', '-')}", key.description) for key in describe_keys(ServerConfig).values()}


def _is_configuration_key(argument: Argument) -> bool:
    return (argument.name, argument.parameter.help) in _key_descriptions()


def _arguments(app: App) -> list[Argument]:
    if app.default_command is None:
        return []
    return [one for one in app.assemble_argument_collection(parse_docstring=True) if one.show]


def _rows(app: App) -> list[Row]:
    return [_option_row(one) for one in _arguments(app) if one.name not in COMMON_OPTIONS]


def _usage(argument: Argument) -> str:
    return argument.name if argument.required else f"[{argument.name}]"


def _option_row(argument: Argument) -> Row:
    flags = [argument.name, *(name for name in argument.names if len(name) == 2), *argument.negatives]
    default = argument.field_info.default
    text = escape(argument.parameter.help or "")
    if choices := [choice for choice in argument.get_choices() or () if choice]:
        text += f" One of {names(choices)}."
    shown = "" if default in (None, "", (), inspect.Parameter.empty) or default is False else f"`{default}`"
    return names(flags), "required" if argument.required else shown, text


def configuration(struct: type[msgspec.Struct]) -> str:
    """Return the table of a struct's keys."""
    rows = []
    for key in describe_keys(struct).values():
        default = "required" if key.default is msgspec.NODEFAULT else ""
        if not default and key.default not in (None, "", ()):
            default = f"`{json.dumps(key.default)}`"
        rows.append((f"`{key.name}`", default, key.accepts, escape(key.description)))
    return table(("Key", "Default", "Value", "Description"), rows)


def metrics() -> str:
    """Return a table of metrics for each section of the catalog."""
    parts = []
    for title, section in SECTIONS.items():
        rows = [
            (f"`corgi_{name}{'_total' if info.counter else ''}`", ", ".join(info.labels), escape(info.help))
            for name, info in section.items()
        ]
        parts += [f"## {title}", table(("Metric", "Labels", "Description"), rows)]
    return "\n\n".join(parts)


def errors() -> str:
    """Return the table of error codes."""
    rows = [
        (f"`{code}`", str(kind.number), "yes" if kind.retryable else "no", escape(kind.meaning), escape(kind.hint))
        for code, kind in sorted(BY_CODE.items())
    ]
    return table(("Code", "Number", "Retryable", "Meaning", "Hint"), rows)


def limits() -> str:
    """Return the table of the limits that fill up."""
    rows = []
    for limit in LIMITS:
        show = format_bytes if limit.is_bytes else "{:,}".format
        maximum = f"{show(limit.maximum(levels.NEWEST))} per {limit.per}"
        effect = _sentence(limit.effect + (f" (`{limit.error}`)" if limit.error else ""))
        remedy = re.sub(r"corgi [a-z0-9 -]+?(?=,| shows|$)|\w+_\w+", r"`\g<0>`", limit.remedy)
        rows.append((f"`{limit.name}`", _sentence(limit.what)[:-1], maximum, effect, _sentence(remedy)))
    return table(("Name", "Counts", "Limit", "At the limit", "Remedy"), rows)


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def topic_settings() -> str:
    """Return the defaults and values of the topic settings that users can set. The guide has their meanings."""
    rows = [
        (f"`{key}`", f"`{row.default_text}`" if row.default_text else "", row.values.describe())
        for key, row in PUBLIC.items()
    ]
    return table(("Setting", "Default", "Value"), rows)


def kafka_topic_keys() -> str:
    """Return a table of Kafka's topic keys for each treatment. Corgi's own keys are among the honoured ones."""
    rows: dict[Treatment, list[list[str]]] = {treatment: [] for treatment in Treatment}
    for key, row in (KAFKA_KEYS | FORMER_KEYS | CORGI_KEYS).items():
        name = f"`{row.setting}`" if isinstance(row, Applied) else "none"
        setting = [name] if row.treatment is Treatment.HONOURED else []
        what = f"{row.what[0].upper()}{row.what[1:]}.{' Removed in Kafka 4.' if key in FORMER_KEYS else ''}"
        rows[row.treatment].append([f"`{key}`", *setting, row.default or "none", escape(what)])
    headers = {
        Treatment.HONOURED: ("Key", "Corgi setting", "Default", "Meaning"),
        Treatment.HARMLESS: ("Key", "Default", "Why it has no effect"),
        Treatment.REFUSED: ("Key", "Accepted value", "Reason"),
    }
    return "\n\n".join(f"### {one.title()} keys\n\n{table(headers[one], rows[one])}" for one in Treatment)


GENERATORS: dict[str, Callable[[], str]] = {
    "sdk": sdk,
    "cli": cli,
    "configuration": partial(configuration, ServerConfig),
    **{name: partial(configuration, struct) for name, struct in NESTED.items()},
    "metrics": metrics,
    "errors": errors,
    "limits": limits,
    "topic_settings": topic_settings,
    "kafka_topic_keys": kafka_topic_keys,
    "http": lambda: http(sdk_sections()["Types"]),
}
