"""Generate the methods of the synchronous client that only call the asynchronous one.

Each public method of an asynchronous class gets a forwarder with its signature and docstring, unless the handwritten
synchronous class defines it. The files are in ``client/blocking/generated``. ``make docs ARGS=--write`` updates them.

| Asynchronous member         | Forwarder                                          |
|-----------------------------|----------------------------------------------------|
| coroutine function          | runs it on the client's event loop, and waits      |
| plain function              | calls it in the thread of the event loop           |
| property                    | reads it in the caller's thread                    |
| returns an `AsyncIterator`  | returns an `Iterator`                              |
| returns a class with a twin | wraps the result                                   |

Each forwarder passes the time limit that ``LIMITS`` gives it.
"""

import ast
import inspect
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import corgi
from tools.manual.references import client_attributes

SOURCE = Path(corgi.__file__).parents[1]
BLOCKING = "corgi.client.blocking"
FOLDER = SOURCE / "corgi" / "client" / "blocking" / "generated"
Function = ast.FunctionDef | ast.AsyncFunctionDef

# Members without a synchronous form: those for other parts of the SDK, and `run_in`, whose store is asynchronous.
OMITTED = re.compile(r".*\.(_.*|open_.*|topic_known|next_batch)|Nodes\.join|Timers\.start|Corgi\.run_in")
ASYNCHRONOUS_DECORATORS = ("override", "write_call")  # they concern only the asynchronous method
# Items per thread switch, of the iterators that never wait for new messages. The others yield each item at once.
CHUNK_SIZES = {"replay": 500, "unresolved": 100}

# The time limit of a method, as an expression in `client/blocking/limits`. The first pattern that matches applies.
# Otherwise a parameter `timeout` limits each request, or else the client's `request_timeout` does.
LIMITS = {
    r"(Subscription|GroupSubscription|QueueReader|Receiver)\.ready": "limits.UNLIMITED",
    r".*\.close": "limits.CLOSING",
    r".*\.(result|results|follow|request)": "limits.whole_call(timeout)",
    r".*\.submit": "limits.one_publish(options.get('timeout'))",
    r".*\.(publish_many|submit_batch)": "limits.evaluating(items, limits.PUBLISHES)",
    r".*\.publish_nowait|Corgi\.(flush|ready|prepare|settle)|Prepared\..*": "limits.PUBLISHES",
    r"(Corgi|Topic)\.(get|history)|Leases\.receive": "limits.long_poll(wait)",
    r"DeadLetters\.(drop|replay|retry)": "limits.evaluating(select, limits.REQUESTS)",
}


class Twin(NamedTuple):
    """An asynchronous class and its synchronous form.

    Attributes:
        asynchronous: The path of the class, below ``corgi.client``.
        handwritten: The path of the synchronous class below ``BLOCKING``, or "" if all of it is generated.
        attribute: The name under which the forwarders keep the asynchronous object, or "" if there are none.
    """

    asynchronous: str
    handwritten: str
    attribute: str

    @property
    def name(self) -> str:
        return self.asynchronous.rpartition(".")[2]

    @property
    def module_name(self) -> str:
        return _snake_case(self.name)

    @property
    def synchronous(self) -> str:
        """The full path of the class that applications use."""
        return f"{BLOCKING}.{self.handwritten or f'generated.{self.module_name}.{self.name}'}"


# The types of the client's attributes, such as ``mq.topics``, need an entry only if they have a handwritten part.
TWINS = (
    Twin("corgi.Corgi", "corgi.Corgi", "mq"),
    Twin("typed.Topic", "corgi.Topic", "topic"),
    Twin("typed_jobs.JobTopic", "job_topic.JobTopic", "topic"),
    Twin("results.batches.JobBatch", "", "batch"),
    Twin("results.job.SubmittedJob", "", "job"),
    Twin("admin.dead_letters.DeadLetters", "", "letters"),
    Twin("consume.group_subscription.GroupSubscription", "consuming.GroupSubscription", "subscription"),
    Twin("consume.queue_reader.QueueReader", "consuming.QueueReader", "reader"),
    Twin("consume.receiver.Receiver", "receiver.Receiver", "receiver"),
    Twin("consume.subscription.Subscription", "consuming.Subscription", "subscription"),
    Twin("publish.atomic.Atomic", "publishing.Atomic", ""),
    Twin("publish.prepared.Prepared", "publishing.Prepared", "prepared"),
    Twin("publish.receipts.PendingReceipt", "publishing.Pending", ""),
    Twin("publish.timers.Timer", "views.Timer", ""),
    Twin("publish.timers.Timers", "views.Timers", "timers"),
)
# Results that only handwritten code can convert. So are twins inside another type.
UNCONVERTED = frozenset(
    ("AbstractAsyncContextManager", "AsyncIterator", "Awaitable", "Batch", "Coroutine", "Delivered", "TimerList")
)


class Module:
    """The parsed source of one of Corgi's modules."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.lines = text.splitlines()
        self.tree = ast.parse(text)

    def find_class(self, name: str) -> ast.ClassDef:
        return next(node for node in self.tree.body if isinstance(node, ast.ClassDef) and node.name == name)

    def import_of(self, name: str) -> str | None:
        """Return the statement that gives another module this global name, or None for a built-in name."""
        for statement in self.tree.body:
            for node in statement.body if isinstance(statement, ast.If) else [statement]:
                if isinstance(node, ast.Import | ast.ImportFrom):
                    prefix = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                    for alias in node.names:
                        if (alias.asname or alias.name) == name:
                            return f"{prefix}import {ast.unparse(alias)}"
                elif name in _defined_names(node):
                    return f"from {self.name} import {name}"
        return None


class Forwarders:
    """Builds the generated module of one twin."""

    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self._imports: dict[str, str] = {}  # by the name that the statement binds

    def source(self) -> str:
        """Return the text of the module, before formatting."""
        twin = self._twin
        kind = pkgutil.resolve_name(f"corgi.client.{twin.asynchronous}")
        self._import("LoopThread", f"from {BLOCKING}.loop_thread import LoopThread")
        self._import(f"Async{twin.name}", f"from {kind.__module__} import {twin.name} as Async{twin.name}")
        arguments = _type_parameters(parsed(kind.__module__).find_class(twin.name))
        if twin.handwritten:
            name, summary = f"{twin.name}Forwarders", f"The generated part of the synchronous `{twin.name}`."
        else:
            name, summary = twin.name, f"The synchronous form of `{twin.name}`."
        head = f'class {name}{arguments}:\n    """{summary}"""'
        constructor = (
            f"    def __init__(self, thread: LoopThread, {twin.attribute}: Async{twin.name}{arguments}) -> None:\n"
            f"        self._thread = thread\n"
            f"        self._{twin.attribute} = {twin.attribute}"
        )
        methods = [self.forwarder(function, module) for function, module in self._functions(kind)]
        docstring = f'"""Generated from ``{kind.__module__}``. Do not edit; run ``make docs ARGS=--write``."""'
        imports = "\n".join(sorted(self._imports.values()))
        return "\n\n".join([docstring, imports, head, constructor, *methods])

    def forwarder(self, function: Function, module: Module) -> str:
        """Return the synchronous form of one method. Raises ValueError if it has to be written by hand."""
        kept = [one for one in function.decorator_list if ast.unparse(one) not in ASYNCHRONOUS_DECORATORS]
        decorators = [ast.unparse(decorator) for decorator in kept]
        if function.returns is None or not set(decorators) <= {"property", "overload"}:
            raise self._needs_handwriting(function)
        for node in (function.args, *kept):
            self._import_names(node, module)
        result_type, expression = self._result(function, function.returns, module)
        parameters = ast.unparse(function.args)
        lines = [f"    @{decorator}" for decorator in decorators]
        lines.append(f"    def {function.name}{_type_parameters(function)}({parameters}) -> {result_type}:")
        if "overload" in decorators:
            return "\n".join(lines) + " ..."
        lines += _docstring_lines(function, module)
        lines.append(f"        {expression}" if result_type == "None" else f"        return {expression}")
        return "\n".join(lines)

    def _functions(self, kind: type) -> Iterator[tuple[Function, Module]]:
        """Yield the methods that need a forwarder, including inherited ones."""
        defined: set[str] = set()
        if self._twin.handwritten:
            module_name, _, class_name = self._twin.synchronous.rpartition(".")
            defined = {function.name for function in _methods(parsed(module_name).find_class(class_name))}
        for base in inspect.getmro(kind):
            if not base.__module__.startswith("corgi."):
                continue
            module = parsed(base.__module__)
            functions = _methods(module.find_class(base.__name__))
            for function in functions:
                if function.name not in defined and not OMITTED.fullmatch(f"{kind.__name__}.{function.name}"):
                    yield function, module
            defined |= {function.name for function in functions}

    def _result(self, function: Function, returns: ast.expr, module: Module) -> tuple[str, str]:
        """Return the forwarder's result type, and the expression that computes the result."""
        outer = ast.unparse(returns.value if isinstance(returns, ast.Subscript) else returns)
        subscript = ast.unparse(returns).removeprefix(outer)
        twins_by_name = {twin.name: twin for twin in twins()}
        is_converted = outer == "AsyncIterator" or outer in twins_by_name
        unchanged = ast.parse(subscript) if is_converted else returns
        if _names_in(unchanged) & (UNCONVERTED | twins_by_name.keys()):
            raise self._needs_handwriting(function)
        self._import_names(unchanged, module)
        if outer == "AsyncIterator":
            self._import("Iterator", "from collections.abc import Iterator")
            chunk_size = CHUNK_SIZES.get(function.name, 1)
            arguments = f"{self._direct_call(function)}, {chunk_size}{self._limit(function)}"
            return f"Iterator{subscript}", f"self._thread.iterate({arguments})"
        if outer in twins_by_name:
            module_name, _, wrapper = twins_by_name[outer].synchronous.rpartition(".")
            self._import(wrapper, f"from {module_name} import {wrapper}")
            return f"{wrapper}{subscript}", f"{wrapper}(self._thread, {self._call(function)})"
        return ast.unparse(returns), self._call(function)

    def _call(self, function: Function) -> str:
        member = f"self._{self._twin.attribute}.{function.name}"
        if "property" in map(ast.unparse, function.decorator_list):
            return member
        runner = "call" if isinstance(function, ast.AsyncFunctionDef) else "call_sync"
        if not _arguments(function):
            return f"self._thread.{runner}({member}{self._limit(function)})"
        return f"self._thread.{runner}(lambda: {self._direct_call(function)}{self._limit(function)})"

    def _limit(self, function: Function) -> str:
        """Return the argument that passes a method's limit, with its comma, or "" for the default limit."""
        name = f"{self._twin.name}.{function.name}"
        listed = [limit for pattern, limit in LIMITS.items() if re.fullmatch(pattern, name)]
        if "timeout=timeout" in _arguments(function):
            listed.append("limits.each_request(timeout)")
        if not listed:
            return ""
        self._import("limits", f"from {BLOCKING} import limits")
        return f", {listed[0]}"

    def _direct_call(self, function: Function) -> str:
        return f"self._{self._twin.attribute}.{function.name}({', '.join(_arguments(function))})"

    def _import_names(self, node: ast.AST, module: Module) -> None:
        for name in _names_in(node):
            if statement := module.import_of(name):
                self._import(name, statement)

    def _import(self, name: str, statement: str) -> None:
        if self._imports.setdefault(name, statement) != statement:
            raise ValueError(f"{self._twin.name} needs both `{statement}` and `{self._imports[name]}`; rename one")

    def _needs_handwriting(self, function: Function) -> ValueError:
        return ValueError(
            f"{self._twin.name}.{function.name} has a result or a decorator that cannot be converted; "
            f"define the method in a subclass in {BLOCKING}, and name that class in TWINS"
        )


@cache
def parsed(module_name: str) -> Module:
    path = SOURCE.joinpath(*module_name.split(".")).with_suffix(".py")
    return Module(module_name, path.read_text(encoding="utf-8"))


@cache
def twins() -> tuple[Twin, ...]:
    listed = {twin.asynchronous for twin in TWINS}
    attributes = [
        Twin(f"{kind.__module__.removeprefix('corgi.client.')}.{kind.__name__}", "", name)
        for name, kind in client_attributes().items()
    ]
    return (*TWINS, *[twin for twin in attributes if twin.asynchronous not in listed])


def outdated(folder: Path = FOLDER) -> dict[Path, str | None]:
    """Return the right text of each file that differs from it in more than formatting, or None to delete the file."""
    wanted = {folder / f"{twin.module_name}.py": Forwarders(twin).source() for twin in twins() if twin.attribute}
    stray = [path for path in folder.glob("[!_]*.py") if path not in wanted]
    changed = {path: text for path, text in wanted.items() if not _is_current(path, text)}
    return {**changed, **dict.fromkeys(stray)}


def write() -> list[Path]:
    """Update the generated files. Return those that changed."""
    changes = outdated()
    for path, text in changes.items():
        if text is None:
            path.unlink()
            continue
        path.write_text(text, encoding="utf-8")
        for command in (["check", "--select", "I", "--fix"], ["format"]):
            subprocess.run([sys.executable, "-m", "ruff", *command, "--quiet", path], check=True)
    return list(changes)


def _is_current(path: Path, text: str) -> bool:
    return path.exists() and _meaning(path.read_text(encoding="utf-8")) == _meaning(text)


def _meaning(text: str) -> tuple[set[tuple[str | None, str]], list[str]]:
    """Return the imports and the other statements of a module, in a form that formatting does not change."""
    imports: set[tuple[str | None, str]] = set()
    statements = []
    for node in ast.parse(text).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            imports |= {(getattr(node, "module", None), ast.unparse(alias)) for alias in node.names}
        else:
            statements.append(ast.dump(node))
    return imports, statements


def _methods(kind: ast.ClassDef) -> list[Function]:
    return [node for node in kind.body if isinstance(node, Function)]


def _type_parameters(node: ast.ClassDef | Function) -> str:
    return f"[{', '.join(map(ast.unparse, node.type_params))}]" if node.type_params else ""


def _arguments(function: Function) -> list[str]:
    """Return the arguments that pass each parameter on."""
    parameters = function.args
    arguments = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)][1:]
    if parameters.vararg:
        arguments.append(f"*{parameters.vararg.arg}")
    arguments += [f"{parameter.arg}={parameter.arg}" for parameter in parameters.kwonlyargs]
    if parameters.kwarg:
        arguments.append(f"**{parameters.kwarg.arg}")
    return arguments


def _docstring_lines(function: Function, module: Module) -> list[str]:
    """Return the source of a docstring, with its examples in their synchronous form."""
    if ast.get_docstring(function) is None:
        return []
    docstring = function.body[0]
    text = "\n".join(module.lines[docstring.lineno - 1 : docstring.end_lineno])
    text = re.sub(r"\basync (with|for)\b", r"\1", text)
    text = re.sub(r"\bawait `", "call `", text)
    text = re.sub(r"\bawait (?=\w+[.(])", "", text)
    text = re.sub(r"(?<=[Aa]n )asynchronous (?=iterator)", "", text)
    return text.replace("be awaited", "be waited for").splitlines()


def _names_in(tree: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


def _defined_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.ClassDef | Function):
        return {statement.name}
    if isinstance(statement, ast.Assign):
        return _names_in(ast.Tuple(statement.targets))
    if isinstance(statement, ast.AnnAssign):
        return _names_in(statement.target)
    return set()


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
