"""Private attributes of adapted libraries: only ``contrib/private`` uses them, and a missing one stops the start."""

import ast
import functools
import importlib
import inspect
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import celery
import django.conf
import pytest

import corgi.contrib
from corgi.contrib.private import checks
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

CONTRIB = Path(corgi.contrib.__file__).parent
PRIVATE_NAME = re.compile(r"_[a-zA-Z]\w*")
DOCUMENTED = {"_asdict", "_fields", "_replace", "_thread"}  # by Python
OUR_HOOKS = {"_put_result", "_read_result"}
SINCE_CELERY_5_7 = {"_retry_worker_lost", "_success_was_stored"}
NAME_FIELDS = {ast.Attribute: "attr", ast.keyword: "arg", ast.Constant: "value", ast.alias: "name"}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


@pytest.fixture(autouse=True)
def _django_settings(monkeypatch):
    defaults = django.conf.UserSettingsHolder(django.conf.global_settings)
    monkeypatch.setitem(vars(django.conf.settings), "_wrapped", defaults)


def private(names):
    return {name for name in names if isinstance(name, str) and PRIVATE_NAME.fullmatch(name)} - DOCUMENTED


def used_names(tree):
    nodes = list(ast.walk(tree))
    text = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    named = [node for node in nodes if type(node) in NAME_FIELDS and node not in text]
    return private(getattr(node, NAME_FIELDS[type(node)]) for node in named)


def defined_names(tree):
    """Return the private methods of the classes in a tree, and the private attributes that they set on ``self``."""
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            names += [member.name for member in node.body if isinstance(member, FUNCTIONS)]
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            names.append(node.attr)
    return private(names)


@functools.cache
def classes_in(module_name):
    tree = ast.parse(inspect.getsource(importlib.import_module(module_name)))
    return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def inherited_names(kind):
    """Return the private names that a class inherits from libraries."""
    names = set()
    for base in kind.__mro__:
        if base.__module__.partition(".")[0] not in {"corgi", *sys.stdlib_module_names}:
            names |= private(vars(base))
            if inspect.getsourcefile(sys.modules[base.__module__]):  # otherwise it is compiled
                names |= defined_names(classes_in(base.__module__).get(base.__name__, ast.Pass()))
    return names


def adapter_files():
    return [path for path in CONTRIB.rglob("*.py") if path.parent.name != "private"]


@pytest.mark.parametrize(
    "code", ["a._b", "a._b = 1", "self._b()", "getattr(a, '_b')", "update(a, _b=1)", "from a import _b"]
)
def test_each_form_of_use_is_detected(code):
    tree = ast.parse(code)
    assert used_names(tree) - defined_names(tree) == {"_b"}


def test_inherited_methods_and_attributes_are_detected():
    from corgi.contrib.celery import CorgiBackend

    assert inherited_names(CorgiBackend) > {"_set_with_state", "_cache"}


def test_adapters_use_only_their_own_private_names():
    for path in adapter_files():
        tree = ast.parse(path.read_text(encoding="utf-8"))
        assert used_names(tree) - defined_names(tree) == set(), path


def test_adapters_override_no_private_name():
    for path in adapter_files():
        if path.name == "models.py":  # it can be imported only in a project, and has only fields
            continue
        parts = path.relative_to(CONTRIB).with_suffix("").parts
        module = ".".join(("corgi.contrib", *parts)).removesuffix(".__init__")
        for name, tree in classes_in(module).items():
            inherited = inherited_names(getattr(sys.modules[module], name))
            assert defined_names(tree) & inherited == set(), f"{module}.{name}"


def start_celery():
    from corgi.contrib.celery import CorgiBackend, prefetched

    with celery.Celery(set_as_current=False) as app:
        CorgiBackend(app, "corgi://127.0.0.1:1")
    prefetched.Leases(SimpleNamespace(_maximum_prefetch_restored=True))


def start_django():
    from corgi.contrib.django import CorgiBackend

    CorgiBackend("default", {})


def start_dramatiq():
    from corgi.contrib.dramatiq import CorgiBackend, CorgiBroker

    CorgiBroker(middleware=[])
    CorgiBackend()


def start_sqlalchemy():
    import sqlalchemy as sa

    from corgi.contrib.sqlalchemy import Outbox, outbox_table

    engine = sa.create_engine("sqlite://", poolclass=sa.NullPool)
    Outbox(Mock(corgi.sync.Corgi), engine, outbox_table(sa.MetaData()), producer="shop")


def start_taskiq():
    from corgi.contrib.taskiq import CorgiBroker

    CorgiBroker()


STARTS = {  # none of them connects
    "celery": start_celery,
    "django": start_django,
    "dramatiq": start_dramatiq,
    "kombu": start_celery,
    "sqlalchemy": start_sqlalchemy,
    "taskiq": start_taskiq,
}


def needed_attributes():
    for path in sorted(CONTRIB.glob("private/*.py")):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        names = (used_names(tree) | defined_names(tree)) - OUR_HOOKS
        if celery.VERSION < (5, 7):
            names -= SINCE_CELERY_5_7
        yield from [(path.stem, name) for name in sorted(names)]


@pytest.mark.parametrize(("library", "missing"), list(needed_attributes()))
def test_missing_attribute_is_reported_at_startup(library, missing, monkeypatch):
    monkeypatch.setattr(checks, "hasattr", lambda owner, name: name != missing and hasattr(owner, name), raising=False)
    with pytest.raises(corgi.CorgiError, match=rf"which lacks [\w.]+\.{missing}\b") as raised:
        STARTS[library]()
    assert raised.value.code == "unsupported-version"
    assert raised.value.hint.startswith("upgrade Corgi, or use ")


WORKER = """
import celery.worker.request, corgi.contrib.celery
del celery.worker.request.Request._context
celery.Celery(broker="memory://").worker_main(["worker", "--pool", "solo"])
"""


def test_celery_worker_exits_if_an_attribute_is_missing():
    command = [sys.executable, "-c", WORKER]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 1
    assert "Celery, which lacks Request._context" in done.stderr
    assert "use Celery 5.5 to 5.7" in done.stderr


def library_function(module, name, variables):
    """Return a function as another version of a library might define it."""
    namespace = {"__name__": module}
    exec(f"def {name}({', '.join(variables)}): pass", namespace)  # noqa: S102 - a fixed template
    return namespace[name]


def inspected_variables():
    functions = [
        ("celery.app.task", "Task", "retry", {"self", "exc"}),
        ("kombu.messaging", "Producer", "_publish", {"message"}),
    ]
    if celery.VERSION >= (5, 7):
        functions.append(("celery.worker.request", "Request", "_retry_worker_lost", {"self", "exc", "exc_info"}))
    for module, owner, name, variables in functions:
        for missing in sorted(variables):
            yield pytest.param(module, owner, name, variables, missing, id=f"{name}-{missing}")


@pytest.mark.parametrize(("module", "owner", "name", "variables", "missing"), list(inspected_variables()))
def test_missing_local_variable_is_reported_at_startup(module, owner, name, variables, missing, monkeypatch):
    monkeypatch.setattr(f"{module}.{owner}.{name}", library_function(module, name, variables - {missing}))
    with pytest.raises(corgi.CorgiError, match=rf"lacks the variable {missing} in {module}\.{name}") as raised:
        start_celery()
    assert raised.value.code == "unsupported-version"


@pytest.mark.parametrize(("module", "name"), [("celery.app.retries", "retry"), ("celery.app.task", "send_retry")])
def test_moved_retry_is_reported_at_startup(module, name, monkeypatch):
    monkeypatch.setattr("celery.app.task.Task.retry", library_function(module, name, ["self", "exc"]))
    with pytest.raises(corgi.CorgiError, match=r"lacks the function celery\.app\.task\.retry"):
        start_celery()


def test_wrapped_retry_is_checked(monkeypatch):
    original = library_function("celery.app.task", "retry", ["self"])
    monkeypatch.setattr("celery.app.task.Task.retry", functools.wraps(original)(lambda *_: None))
    with pytest.raises(corgi.CorgiError, match="lacks the variable exc"):
        start_celery()


@pytest.mark.parametrize("replacement", [Mock(), lambda *_: None], ids=["mock", "function"])
def test_application_may_replace_retry(replacement, monkeypatch):
    monkeypatch.setattr("celery.app.task.Task.retry", replacement)
    start_celery()
