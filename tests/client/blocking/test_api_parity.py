"""The synchronous API has the methods and signatures of the asynchronous one."""

import annotationlib
import inspect
from typing import Any, Unpack, get_args, get_origin, get_overloads

import pytest
from tools.forwarders import OMITTED
from tools.manual.references import client_attributes

import corgi
from corgi.client.blocking import consuming, views
from corgi.client.consume.group_subscription import Batch

PAIRS = [
    (corgi.Corgi, corgi.sync.Corgi),
    (corgi.Topic, corgi.sync.Topic),
    (corgi.Prepared, corgi.sync.Prepared),
    (corgi.Delivered, corgi.sync.Delivered),
    (corgi.Subscription, consuming.Subscription),
    (corgi.GroupSubscription, consuming.GroupSubscription),
    (corgi.QueueReader, consuming.QueueReader),
    (Batch, consuming.Batch),
    (corgi.DeadLetters, corgi.sync.DeadLetters),
    (corgi.Timer, views.Timer),
    *[(kind, getattr(corgi.sync, kind.__name__)) for kind in client_attributes().values()],
]
# A synchronous run always uses threads, and fewer by default, and has no decode. A synchronous topic needs its type.
RELEASED_DIFFERENCES = {
    "run": {"threads", "decode", "concurrency"},
    "run_batches": {"threads", "decode"},
    "topic": {"type_"},
}
ANY_DEFAULT = object()


def methods(cls: type) -> dict[str, Any]:
    found = {}
    for name, member in inspect.getmembers(cls):
        hidden = OMITTED.fullmatch(f"{cls.__name__}.{name}")
        if not hidden and (inspect.isfunction(member) or isinstance(member, property)):
            found[name] = member.fget if isinstance(member, property) else member
    return found


def parameters(function: Any) -> tuple[list[str], dict[str, object]]:
    """Return the names of the positional parameters, and all defaults. Keys of ``**options`` have ``ANY_DEFAULT``."""
    positional, defaults = [], dict[str, object]()
    for variant in (*get_overloads(function), function):
        for name, parameter in inspect.signature(variant).parameters.items():
            if parameter.kind is parameter.VAR_KEYWORD:
                text = annotationlib.get_annotations(variant, format=annotationlib.Format.STRING)[name]
                annotation = eval(text, inspect.unwrap(variant).__globals__)  # noqa: S307 - our own source
                if get_origin(annotation) is Unpack:
                    defaults = dict.fromkeys(get_args(annotation)[0].__annotations__, ANY_DEFAULT) | defaults
            elif variant is function:
                defaults[name] = parameter.default
                positional += [name] if parameter.kind is not parameter.KEYWORD_ONLY else []
            else:
                defaults.setdefault(name, ANY_DEFAULT)
    return positional, defaults


def differences(asynchronous: Any, synchronous: Any) -> set[str]:
    (positional, defaults), (sync_positional, sync_defaults) = parameters(asynchronous), parameters(synchronous)
    found = set(defaults) ^ set(sync_defaults)
    for name in defaults.keys() & sync_defaults.keys():
        pair = defaults[name], sync_defaults[name]
        if ANY_DEFAULT not in pair and pair[0] != pair[1]:
            found.add(name)
    return found | (set() if positional == sync_positional else {"order of positional parameters"})


@pytest.mark.parametrize(("asynchronous", "synchronous"), PAIRS, ids=[pair[0].__name__ for pair in PAIRS])
def test_classes_have_the_same_methods_and_signatures(asynchronous: type, synchronous: type) -> None:
    ours, theirs = methods(asynchronous), methods(synchronous)
    fields = getattr(asynchronous, "__struct_fields__", ())  # a property may stand for a field that changes
    theirs = {name: member for name, member in theirs.items() if name not in fields}
    assert ours
    assert ours.keys() == theirs.keys()
    found = {name: differences(ours[name], theirs[name]) for name in ours}
    assert {name: names for name, names in found.items() if names - RELEASED_DIFFERENCES.get(name, set())} == {}


def test_connect_has_the_same_signature() -> None:
    assert differences(corgi.connect, corgi.connect_sync) == set()


def test_differences_are_noticed() -> None:
    def one(a: int, b: int = 1, *, c: int = 2, d: int = 3) -> None: ...
    def other(b: int, a: int, *, c: int = 2) -> None: ...

    assert differences(one, other) == {"b", "d", "order of positional parameters"}
