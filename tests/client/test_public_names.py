"""Every public name is declared for type checkers, and every public value and exception can be pickled and copied."""

import ast
import copy
import dataclasses
import enum
import inspect
import pickle
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

import msgspec
import pytest

import corgi
from corgi import _internal, integration
from corgi.client.transport.addresses import Address
from corgi.wire.messages import StatusReply
from corgi.wire.tls_messages import DescribeTlsReply

# These stand for something that is running in a client, or are interfaces. Any other class must be a value.
HANDLES = {
    "Atomic", "Connecting", "Corgi", "DeadLetters", "Draft", "GroupSubscription", "Lender", "Pause", "PendingReceipt",
    "Prepared", "QueueClients", "QueueReader", "Receiver", "Settlement", "Store", "Subscription", "Topic",
    "JobBatch", "JobTopic", "SubmittedJob",
    "BlockingFunctionJob", "FunctionJob", "BlockingSaga", "Saga", "CheckpointTable", "StepDatabase",
    "App", "AsyncFunction", "BlockingContext", "BlockingFunction", "Context", "Function", "LazyClient", "PlainFunction",
    "TopicRoute", "Call", "Calls", "ThreadWaiter", "Waiter", "Handover", "ListedJob", "NamedSelection",
    "ReceiptOwner",
}  # fmt: skip
NEED_A_CLIENT = {"Outcomes", "Timer", "TimerList"}  # tested below
HOLD_A_LEASE = {"Delivered", "Received"}  # tested with the consumers
CLASSES = {
    name: found
    for module in (corgi, integration, _internal)
    for name in module.__all__
    if inspect.isclass(found := getattr(module, name)) and not is_typeddict(found) and get_origin(found) is None
}
VALUES = [kind for name, kind in CLASSES.items() if name not in HANDLES | NEED_A_CLIENT | HOLD_A_LEASE]
WAYS = {"pickle": lambda value: pickle.loads(pickle.dumps(value)), "copy": copy.copy, "deepcopy": copy.deepcopy}  # noqa: S301
SAMPLES: dict[object, object] = {
    bool: True,
    int: 7,
    float: 1.5,
    str: "text",
    bytes: b"bytes",
    datetime: datetime(2030, 1, 1, tzinfo=UTC),
    Exception: KeyError("cause"),
    Address: Address("host", 1),
    _internal.Reason: _internal.Reason.of("text", "traceback"),
    _internal.CopyId: _internal.CopyId("id"),
    Callable: corgi.TokenFile("token"),
    corgi.ClientCredentials: corgi.ClientCredentials("https://login.example.com", "id", "secret", "scope", "audience"),
    corgi.Codec: corgi.Codec("text", str.encode, bytes.decode),
    corgi.CorgiError: corgi.CorgiError("timeout", "too slow", hint="wait"),
    _internal.StepError: _internal.StepError("invalid-step", "twice", hint="rename it"),
    _internal.CallAbandonedError: _internal.CallAbandonedError("timeout", "stuck", hint="wait"),
}
every_way = pytest.mark.parametrize("duplicate", WAYS.values(), ids=WAYS)


def sample(kind: Any) -> Any:
    """Return a value of a type, in which no field has its default."""
    origin, arguments = get_origin(kind) or kind, get_args(kind)
    if origin in SAMPLES:
        return SAMPLES[origin]
    if origin in (tuple, list, frozenset):
        return origin([sample(argument) for argument in arguments if argument is not ...])
    if origin is dict:
        return {sample(arguments[0]): sample(arguments[1])}
    if not inspect.isclass(origin) or not origin.__module__.startswith("corgi"):  # a union, literal or type variable
        return sample(getattr(kind, "__supertype__", arguments[0])) if arguments else "anything"
    if issubclass(origin, enum.Enum):
        return next(iter(origin))
    if issubclass(origin, BaseException):
        own = get_type_hints(origin.__init__) if "__init__" in vars(origin) else {"text": str}
        return origin(*[sample(hint) for name, hint in own.items() if name != "return"])
    assert issubclass(origin, msgspec.Struct | tuple) or dataclasses.is_dataclass(origin), f"is {origin} a handle?"
    hints = get_type_hints(origin)
    return origin(**{name: sample(hints[name]) for name in inspect.signature(origin).parameters})


def contents(value: Any) -> object:
    """Return something that compares equal for a value and its copy."""
    if isinstance(value, BaseException):
        return type(value), str(value), repr(vars(value))
    return (value.name, value.decode(value.encode("x"))) if isinstance(value, corgi.Codec) else (type(value), value)


def test_all_lists_the_lazy_imports() -> None:
    imports = [node for node in ast.parse(inspect.getsource(corgi)).body if getattr(node, "is_lazy", False)]
    declared = [alias.asname or alias.name for node in imports for alias in node.names]
    assert sorted(corgi.__all__) == sorted([*declared, "__version__"])


def test_exceptions_from_the_rule_are_public_classes() -> None:
    assert set(CLASSES) >= HANDLES | NEED_A_CLIENT | HOLD_A_LEASE


@pytest.mark.parametrize("kind", [*VALUES, StatusReply, DescribeTlsReply], ids=lambda kind: kind.__name__)
def test_value_survives(kind: type) -> None:
    value = sample(kind)
    for way, duplicate in WAYS.items():
        assert contents(duplicate(value)) == contents(value), way


@every_way
async def test_outcomes_survive(servers: str, name: str, duplicate: Callable[[Any], Any]) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=2)
        outcomes = await mq.publish_many(
            name, [b"a", ("k", b"b"), corgi.Message(partition=9), b"c"], return_errors=True
        )
        again = duplicate(outcomes)
    assert list(map(contents, again)) == list(map(contents, outcomes))
    assert list(again.errors) == [2]


@pytest.mark.long
@every_way
async def test_timers_survive(servers: str, name: str, duplicate: Callable[[Any], Any]) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, delays=True)
        timer = await mq.publish(name, b"", delay="1h", timer_id="t")
        again, listed = duplicate((timer, await mq.timers.list(name)))
        for one in (duplicate(timer), again, *listed.next):
            assert (one.id, one.name, one.topic, one.due, one.duplicate) == (timer.id, "t", name, timer.due, False)
        if duplicate is WAYS["pickle"]:
            with pytest.raises(corgi.CorgiError, match=r"mq\.timers\.cancel"):
                await again.cancel()
        else:
            await duplicate(timer).cancel()
            assert (await mq.timers.list(name)).total == 0


@every_way
def test_synchronous_timers_survive(servers: str, name: str, duplicate: Callable[[Any], Any]) -> None:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, delays=True)
        timer = mq.publish(name, b"", delay="1h")
        again, [listed] = duplicate(timer), duplicate(mq.timers.list(name)).next
        assert (again.id, again.time, listed.id) == (timer.id, timer.time, timer.id)
        if duplicate is WAYS["pickle"]:
            with pytest.raises(corgi.CorgiError, match=r"mq\.timers\.cancel"):
                again.cancel()
        else:
            again.cancel()
            assert mq.timers.list(name).total == 0


def test_every_signature_can_be_read(mq) -> None:
    """``help`` and ``create_autospec`` evaluate annotations, in which a method such as ``list`` hides the built-in."""
    kinds = [*[getattr(corgi, name) for name in corgi.__all__], *map(type, vars(mq).values())]
    methods = [
        one for kind in kinds if inspect.isclass(kind) for _, one in inspect.getmembers(kind, inspect.isfunction)
    ]
    assert type(mq.topics).list in methods
    for method in methods:
        assert inspect.signature(method).parameters is not None
