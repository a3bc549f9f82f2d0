"""Finding the application's function, with errors that say what to correct."""

import difflib
import importlib
import inspect
import logging
import os
import sys
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.app.app import App
from corgi.client.app.function import Function as AppFunction
from corgi.client.app.link import Link
from corgi.client.corgi import Corgi
from corgi.client.worker import logs, outbox
from corgi.client.worker.messages import Plan

Function = Callable[[Any], Any]


def find(path: str) -> object:
    """Import ``MODULE:NAME``. Raises CorgiError "invalid-argument"."""
    module, _, names = path.partition(":")
    found: Any = _import(module)
    for name in names.split("."):
        if not hasattr(found, name):
            near = difflib.get_close_matches(name, dir(found), n=1)
            hint = f"did you mean {near[0]!r}?" if near else "name a corgi.App, or a function that calls mq.run"
            raise CorgiError("invalid-argument", f"{found!r} has no attribute {name!r}", hint=hint)
        found = getattr(found, name)
    return found


def function_of(found: Any, plan: Plan) -> Function:
    """Return what a process calls with its client. Raises CorgiError "invalid-argument"."""
    path = plan.function
    if isinstance(found, App):
        found._selected(plan.only)
        return partial(_run_app, found, plan)
    if isinstance(found, AppFunction):
        name = found.topic.partition(".")[2]
        raise CorgiError("invalid-argument", f"{path} belongs to an app", hint=f"name the app, and add --only {name}")
    if plan.only is not None or plan.concurrency is not None:
        raise CorgiError("invalid-argument", f"--only and --concurrency need a corgi.App, which {path} is not")
    try:
        inspect.signature(found, follow_wrapped=False, annotation_format=Format.FORWARDREF).bind("mq")
    except TypeError, ValueError:
        text = f"{path} is not a function of one argument"
        raise CorgiError("invalid-argument", text, hint="it receives the client: async def serve(mq): ...") from None
    function: Function = found
    return function


async def _run_app(app: App, plan: Plan, mq: Corgi) -> None:
    if app._connection is None:  # other such apps, whose functions its jobs may submit, mean the same cluster
        Link.default = Link.lending(mq)
    async with outbox.running(app.outbox, mq if plan.cluster or plan.connection or app._connection else None):
        await app.run(mq, only=plan.only, concurrency=plan.concurrency)


def is_async(function: Function) -> bool:
    """Return whether it is a coroutine function, an object with one as ``__call__``, or a decorator around one."""
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__, inspect.unwrap(function))))


def _import(module: str) -> object:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(module)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever the application's code raises
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            text = f"there is no module {module!r} in {os.getcwd()} or the installed packages"
            raise CorgiError("invalid-argument", text, hint="run the command in your application's folder") from None
        logs.event(logging.ERROR, "import-failed", error, module=module)
        text = f"cannot import {module!r}: {type(error).__name__}: {error}"
        raise CorgiError("invalid-argument", text, hint="see the traceback above") from None
