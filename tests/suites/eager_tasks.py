"""The option ``--eager-tasks``: every event loop has ``asyncio.eager_task_factory``, as an application's may have.

Only asynchronous tests run then, because the blocking client has an event loop of its own.
"""

import asyncio
import inspect

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--eager-tasks", action="store_true", help="run the asynchronous tests with eager tasks")


def pytest_configure(config: pytest.Config) -> None:
    if not config.option.eager_tasks:
        return
    from corgi.lab.sim import loop as simulated

    construct, numbered_task = asyncio.BaseEventLoop.__init__, simulated._numbered_task

    def construct_eager(loop: asyncio.BaseEventLoop) -> None:
        construct(loop)
        loop.set_task_factory(asyncio.eager_task_factory)

    def eager_numbered_task(loop, coroutine, *, eager_start=True, **options):
        return numbered_task(loop, coroutine, eager_start=eager_start, **options)

    patch = pytest.MonkeyPatch()
    patch.setattr(asyncio.BaseEventLoop, "__init__", construct_eager)
    patch.setattr(simulated, "_numbered_task", eager_numbered_task)
    config.add_cleanup(patch.undo)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.eager_tasks:
        config.hook.pytest_deselected(items=[item for item in items if not _is_asynchronous(item)])
        items[:] = filter(_is_asynchronous, items)


def _is_asynchronous(item: pytest.Item) -> bool:
    return inspect.iscoroutinefunction(inspect.unwrap(item.obj, stop=inspect.iscoroutinefunction))
