"""The public interface of the imported Corgi, which may be any release, as names with facts about each.

A later release must keep every name and fact. The exception is a fact "requires X", which it may drop but not add.
Members that come from Python or from a library are left out, so that their versions do not affect the result.
"""

import annotationlib
import dataclasses
import inspect
import pkgutil
import re
import sys
import typing

import msgspec

import corgi
from corgi.base.errors import BY_CODE
from corgi.cli.main import COMMANDS, build
from corgi.server.config import ServerConfig

REQUIRES = "requires "
PROTOCOLS = {"__aenter__", "__aiter__", "__await__", "__enter__", "__iter__", "__len__"}
SYNCHRONOUS = (
    "Atomic", "Corgi", "DeadLetters", "GroupSubscription", "Pending", "Prepared", "QueueReader", "Receiver",
    "Subscription", "Timer", "Topic", "connect",
)  # fmt: skip
OTHERS = {  # by module
    "corgi.contrib.dramatiq": ("CorgiBackend", "CorgiBroker"),
    "corgi.contrib.otel": ("processing", "sending", "trace_headers", "traced"),
    "corgi.contrib.sqlalchemy": (
        "AsyncOutbox",
        "AsyncStoredOutbox",
        "Database",
        "Outbox",
        "OutboxStatus",
        "StoredOutbox",
        "outbox_table",
        "stored_outbox_table",
    ),
    "corgi.contrib.taskiq": ("CorgiBroker", "CorgiResultBackend", "CorgiScheduleSource"),
    "corgi.testing.embedded": ("Broker",),
}
CONSTRUCTED = {  # by applications; the SDK creates the instances of the other classes
    "Check", "Codec", "CorgiError", "HandlerFailedError", "LeaseTerms", "LocalUnit", "Message", "PollTerms", "Receipt",
    "TLS", "Verdict", *[name for names in OTHERS.values() for name in names],
}  # fmt: skip
INTERNAL = {  # undocumented members that have, or had, no underscore
    "Corgi": "open_.*|run_in|topic_known",
    "CorgiError": "copy",
    "Delivered": "held|verdict",
    "GroupSubscription": (
        "ack|consumption|drained|dropped|extend|failed|finished|notify|reject|retry|settled_before|stored"
    ),
    "Lender": "update",
    "Nodes": "join",
    "Outcomes": "add.*|settle",
    "QueueClients": ".*",
    "QueueReader": "dropped|notify",
    "Settlement": "resolve",
    "Subscription": "next_batch",
    "Timers": "start",
    "TLS": "settings",
    "Topic": "decoded",
}


def describe(mq, blocking_mq):
    """Return the facts by name. The two clients provide their attributes, such as ``mq.topics``."""
    parts = {
        "sdk": _sdk({"mq": mq, "sync mq": blocking_mq}),
        "command": _commands(),
        "configuration": _configuration(msgspec.inspect.type_info(ServerConfig)),
        "error": [(code, [f"number {one.number}", f"retryable {one.retryable}"]) for code, one in BY_CODE.items()],
        "metric": _metrics(),
        "http": _routes(),
        "sqs": [(action, []) for action in _find("corgi.gateway.sqs.endpoint:ACTIONS") or ()],
    }
    return {f"{part} {name}": sorted(set(facts)) for part, names in parts.items() for name, facts in names}


def breaks(old, new, announced=()):
    """Yield each difference that could break a program written for ``old``, unless a break has ``announced`` it."""
    for name, facts in old.items():
        owner = re.split(r"[ ./]", name.removesuffix("()"))[-1]
        if name not in new:
            if not any(one.removes(owner) for one in announced):
                yield f"{name} is gone"
            continue
        lost = {fact: "lost" for fact in facts if fact not in new[name] and not fact.startswith(REQUIRES)}
        required = {fact: "now" for fact in new[name] if fact not in facts and fact.startswith(REQUIRES)}
        for fact, change in (lost | required).items():
            if not any(one.changes(owner, _subject(fact)) for one in announced):
                yield f"{name} {change} {fact}"


def _subject(fact):
    """Return the parameter, flag, key or member that a fact is about."""
    return re.split(r"[ .]", re.split(r"=| at \d", fact)[0])[-1]


def _find(path):
    """Return an object, or None if this release lacks it."""
    try:
        return pkgutil.resolve_name(path)
    except AttributeError:
        return None
    except ModuleNotFoundError as error:
        if not error.name.startswith("corgi."):
            raise
        return None


def _default(name, value):
    """Return the fact about a default, if it is a plain value. None only means that something is optional."""
    return [f"{name}={value!r}"] if isinstance(value, int | float | str | bytes) else []


# The SDK


def _sdk(clients):
    modules = {"corgi": corgi.__all__, "corgi.integration": _find("corgi.integration:__all__") or (), **OTHERS}
    paths = [f"{module}:{name}" for module, names in modules.items() for name in names]
    paths += [f"corgi:sync.{name}" for name in SYNCHRONOUS]
    objects = {path.replace(":", "."): _find(path) for path in paths}
    for label, client in clients.items():
        objects |= {f"{label}.{name}": type(value) for name, value in vars(client).items() if name[0] != "_"}
    for name, value in objects.items():
        if inspect.isclass(value) and _is_ours(value):
            yield from _class(name, value)
        elif value is not None:
            yield name, _parameters(value) if inspect.isfunction(value) else []


def _is_ours(kind):
    return kind.__module__.startswith("corgi.")


def _class(name, kind):
    members = {member for base in filter(_is_ours, kind.__mro__) for member in vars(base)}
    if dataclasses.is_dataclass(kind):
        members |= {field.name for field in dataclasses.fields(kind)}
    if typing.is_typeddict(kind):
        members |= kind.__required_keys__ | kind.__optional_keys__
    internal = "|".join(INTERNAL.get(base.__name__, "") for base in kind.__mro__)
    members = {one for one in members if (one[0] != "_" or one in PROTOCOLS) and not re.fullmatch(internal, one)}
    yield name, members
    if kind.__name__ in CONSTRUCTED:
        yield f"{name}()", _parameters(kind)
    for member in members - PROTOCOLS:
        method = getattr(kind, member, None)
        if inspect.isfunction(method) or inspect.ismethod(method):
            yield f"{name}.{member}", _parameters(method)


def _parameters(function):
    parameters = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    for position, one in enumerate(parameters):
        if one.kind is one.VAR_KEYWORD:
            yield from _unpacked(function, one)
        elif one.kind is one.VAR_POSITIONAL:
            yield "*"
        else:
            yield one.name
            yield from _default(one.name, one.default)
            if one.kind is not one.KEYWORD_ONLY:
                yield f"{one.name} at {position}"
            if one.default is one.empty:
                yield REQUIRES + one.name
    for overload in typing.get_overloads(function):
        yield from _keywords(overload)


def _keywords(function):
    for one in inspect.signature(function).parameters.values():
        if one.kind is one.KEYWORD_ONLY:
            yield one.name
        elif one.kind is one.VAR_KEYWORD:
            yield from _unpacked(function, one)


def _unpacked(function, parameter):
    """Return the keywords of ``**options: Unpack[Options]``."""
    annotations = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
    found = re.fullmatch(r"Unpack\[(\w+)\]", annotations.get(parameter.name, ""))
    if found is None:
        return ()
    options = getattr(sys.modules[inspect.unwrap(function).__globals__["__name__"]], found[1])  # it may be lazy
    return options.__required_keys__ | options.__optional_keys__


# Commands, configuration, metrics and routes


def _commands():
    for name in COMMANDS:
        yield from _command(name, build(name)[name])


def _command(words, app):
    yield words, _arguments(app) if app.default_command else []
    for name in app:
        if not name.startswith("-"):
            yield from _command(f"{words} {name}", app[name])


def _arguments(app):
    for argument in app.assemble_argument_collection(parse_docstring=False):
        names = [name for name in argument.names if name.startswith("-")]
        if argument.index is not None:
            names.insert(0, f"argument {argument.index}")
        for name in names:
            yield name
            yield from _default(name, argument.field_info.default or None)
            yield from (f"{name} {choice}" for choice in argument.get_choices() or ())
        if argument.required and names:
            yield REQUIRES + names[0]


def _configuration(table, name="file"):
    facts = []
    for field in table.fields:
        key = field.encode_name
        facts += [key, REQUIRES + key] if field.required else [key, *_default(key, field.default)]
        inner = getattr(field.type, "item_type", field.type)
        if isinstance(inner, msgspec.inspect.StructType):
            yield from _configuration(inner, f"{name}.{key}")
    yield name, facts


def _metrics():
    for name, info in (_find("corgi.server.metric_catalog:METRICS") or {}).items():
        yield f"corgi_{name}{'_total' if info.counter else ''}", info.labels
    if mirror := _find("corgi.mirror.metrics:MirrorMetrics"):
        for family in mirror(_find("corgi.mirror.metrics:Totals")()).collect():
            yield family.name + ("_total" if family.type == "counter" else ""), []


def _routes():
    api_schema = _find("corgi.gateway.app:api_schema")
    if api_schema is None:
        return
    document = api_schema()
    schemas = document["components"]["schemas"]
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            yield f"{method.upper()} {re.sub(r'{[^}]*}', '{}', path)}", _operation(operation, schemas)


def _operation(operation, schemas):
    for parameter in operation.get("parameters", ()):
        if parameter["in"] != "path":
            name = f"{parameter['in']} {parameter['name']}"
            yield from (name, REQUIRES + name) if parameter.get("required") else (name,)
    bodies = {status: body for status, body in operation["responses"].items() if status.startswith("2")}
    yield from bodies
    for name, body in (bodies | {"body": operation.get("requestBody", {})}).items():
        for content in body.get("content", {}).values():
            yield from _fields(name, content.get("schema", {}), schemas)


def _fields(path, schema, schemas):
    if "$ref" in schema:
        schema = schemas[schema["$ref"].rpartition("/")[2]]
    if path == "body":
        yield from (f"{REQUIRES}body.{name}" for name in schema.get("required", ()))
    for variant in (*schema.get("oneOf", ()), *schema.get("anyOf", ())):
        yield from _fields(path, variant, schemas)
    if isinstance(schema.get("items"), dict):
        yield from _fields(f"{path}[]", schema["items"], schemas)
    for name, field in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _fields(f"{path}.{name}", field, schemas)
