"""What an app accepts and refuses at import, and direct calls. Nothing here connects."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pydantic
import pytest
from app_support import Invoice, Order

import corgi


class Row(TypedDict):
    name: str


class Model(pydantic.BaseModel):
    at: datetime


class Unsupported:
    pass


def refusal(define):
    with pytest.raises(corgi.CorgiError) as raised:
        define()
    return raised.value


def function_with(annotation):
    def echo(value):
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return corgi.App("shop").job()(echo)


async def bill(order: Order) -> Invoice:
    """Bill an order."""
    return Invoice(250 * order.pieces)


def no_parameter_annotation(order) -> None: ...
def no_result_annotation(order: Order): ...
def two_arguments(order: Order, note: str) -> None: ...
def many_arguments(*orders: Order) -> None: ...
def keyword_only(*, order: Order) -> None: ...
def context_first(job: corgi.Context, order: Order) -> None: ...
def unknown_type(order: Later) -> None: ...  # noqa: F821
def unsupported_type(order: Unsupported) -> None: ...
def generator(order: Order) -> None:
    yield


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (no_parameter_annotation, "no annotation for the parameter 'order'"),
        (no_result_annotation, "no annotation for its result"),
        (two_arguments, "at most one argument"),
        (many_arguments, "at most one argument"),
        (keyword_only, "at most one argument"),
        (context_first, "at most one argument"),
        (unknown_type, "name 'Later' is not defined"),
        (unsupported_type, "the argument of shop.unsupported_type"),
        (generator, "is a generator"),
        (lambda order: None, "the name of a function"),
    ],
)
def test_unusable_function_fails_at_import(function, text):
    app = corgi.App("shop")
    assert text in refusal(lambda: app.job()(function)).message
    assert not app.functions


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"name": "a.b"}, "the name of a function"),
        ({"name": "results"}, "a part of a queue"),
        ({"name": "batches"}, "a part of a queue"),
        ({"name": "dead"}, "a part of a queue"),
        ({"name": "retry-payment"}, "a part of a queue"),
        ({"attempts": 0}, "attempts"),
        ({"timeout": "soon"}, "timeout"),
        ({"key_rate": "fast"}, "key_rate"),
        ({"retries": 3}, "no option retries"),
        ({"partitions": 0}, "partitions"),
        ({"partitions": 4, "concurrency": 2}, "at least the number of partitions"),
        ({"schedule": "every day"}, "cron"),
        ({"schedule": "@daily", "zone": "Mars/Base"}, "Mars/Base"),
        ({"schedule": "@daily"}, "nothing supplies its argument"),
    ],
)
def test_invalid_option_fails_at_import(options, text):
    assert text in refusal(lambda: corgi.App("shop").job(**options)(bill)).message


def test_unknown_option_lists_the_known_ones():
    hint = refusal(lambda: corgi.App("shop").job(retries=3)).hint
    assert "attempts" in hint
    assert "key_rate" in hint


def test_two_functions_cannot_share_a_name():
    app = corgi.App("shop")
    app.job()(bill)
    assert "already has a function bill" in refusal(lambda: app.job()(bill)).message
    assert app.job("bill-again")(bill).topic == "shop.bill-again"


@pytest.mark.parametrize(
    "define",
    [
        lambda: corgi.App("shop.eu"),
        lambda: corgi.App("shop", connection="host:7450"),
        lambda: corgi.App("shop", concurrency=0),
        lambda: corgi.App("shop").job(bill),
        lambda: corgi.App("shop").around(lambda job: None),
        lambda: corgi.App("shop").job()(bill).job("mail/0@1~" + "a" * 32),
    ],
)
def test_misuse_is_refused(define):
    assert refusal(define).code == "invalid-argument"


@pytest.mark.parametrize(
    ("annotation", "right", "wrong"),
    [
        (Order, Order("ada"), Invoice(1)),
        (Order, Order("ada"), {"customer": "ada"}),
        (Order, Order("ada"), Order("ada", "two")),
        (Order | None, None, 7),
        (int, 7, "7"),
        (int, 7, True),
        (float, 7, "7.0"),
        (str, "é", b"e"),
        (bytes, b"\xff", 5),
        (list[int], [1], ["1"]),
        (tuple[str, int], ("a", 1), ("a",)),
        (Row, {"name": "a"}, {"nome": "a"}),
        (Literal["a"], "a", "b"),
        (Annotated[int, msgspec.Meta(gt=0)], 1, 0),
        (Model, Model(at=datetime(2027, 1, 1, tzinfo=UTC)), Order("ada")),
        (Any, {"a": [1]}, object()),
    ],
)
def test_value_must_have_the_declared_type(annotation, right, wrong):
    function = function_with(annotation)
    assert function._signature.decode(function.message(right), corgi.Context()) == (right,)
    failure = refusal(lambda: function.message(wrong))
    assert (failure.code, failure.in_doubt) == ("codec", False)
    assert "the argument of shop.echo" in failure.message


def test_value_is_plain_json():
    message = corgi.App("shop").job()(bill).message(Order("ada"), key="k")
    assert (message.topic, message.key, message.value) == ("shop.bill", b"k", b'{"customer":"ada","pieces":1}')


def test_local_type_is_found():
    @dataclass
    class Local:
        number: int

    @corgi.App("shop").job()
    def local(value: Local) -> Local: ...

    assert local.message(Local(1)).value == b'{"number":1}'


async def test_direct_call_runs_here():
    app = corgi.App("shop")

    @app.job()
    def describe(order: Order, job: corgi.Context) -> str:
        job.progress(50)
        return f"{order.customer} {job.id!r} {job.attempt} {job.cancelled} {job.abandoned}"

    billing = app.job()(bill)
    assert await billing(Order("ada", 2)) == Invoice(500)
    assert (billing.__name__, billing.__doc__) == ("bill", "Bill an order.")
    assert describe(Order("ada")) == describe(order=Order("ada"), job=corgi.Context()) == "ada '' 1 False False"
    with pytest.raises(TypeError):
        describe()


@pytest.mark.long
def test_import_opens_no_socket_and_starts_no_thread():
    program = """
import sys, threading
events = []
sys.addaudithook(lambda event, _: event in ("socket.connect", "socket.getaddrinfo") and events.append(event))
import corgi
app = corgi.App("shop", connection=corgi.connect("127.0.0.1:1"))
@app.job(schedule="@daily")
def sweep() -> None: ...
assert not events and threading.active_count() == 1
assert not any(name.startswith(("corgi.broker", "corgi.core")) for name in sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


async def ship(order: Order) -> None: ...


def test_names_of_the_registering_scope_do_not_replace_a_functions_types():
    app, order = corgi.App("shop"), globals()["Order"]("ada")
    Order = Invoice  # noqa: F841, N806 - as another module's model of that name would
    assert app.job()(ship).message(order).value == b'{"customer":"ada","pieces":1}'


def test_value_must_be_a_member_of_a_declared_union():
    app = corgi.App("shop")

    @dataclass
    class Sweep:
        days: int = 30

    @app.job()
    async def sweep(options: Sweep | None) -> None: ...

    @app.job()
    async def note(text: str | float | None) -> None: ...

    for function, value in ((sweep, Order("ada")), (note, b"bytes")):
        with pytest.raises(corgi.CorgiError, match="must be of type"):
            function.message(value)
    assert [sweep.message(value).value for value in (Sweep(), None)] == [b'{"days":30}', b"null"]
    assert note.message(1).value == b"1"
