"""The generator of the synchronous client's forwarders."""

import ast
import shutil
from pathlib import Path

import pytest
from tools import forwarders
from tools.forwarders import Forwarders, Module, Twin


def forwarder(method: str) -> str:
    module = Module("corgi.client.example", f"class Jobs:\n    {method}")
    function = module.find_class("Jobs").body[0]
    text = Forwarders(Twin("example.Jobs", "", "jobs")).forwarder(function, module)
    return ast.unparse(ast.parse(f"class Jobs:\n{text}").body[0].body[0])


def test_generated_files_are_current() -> None:
    assert list(forwarders.outdated()) == [], "run: make docs ARGS=--write"


@pytest.mark.long
def test_edited_missing_and_stray_files_are_outdated(tmp_path: Path) -> None:
    folder = shutil.copytree(forwarders.FOLDER, tmp_path / "generated")
    jobs = folder / "jobs.py"
    jobs.write_text(jobs.read_text().replace("limit=limit", "limit=1"))
    (folder / "nodes.py").rename(folder / "stray.py")
    assert {path.name for path in forwarders.outdated(folder)} == {"jobs.py", "nodes.py", "stray.py"}


def test_coroutine_keeps_signature_and_docstring() -> None:
    text = forwarder('''async def move(self, id: str, /, *more: str, to: int = 1, **options: str) -> int:
        """Move a job: `await mq.jobs.move(id)`."""''')
    assert text.splitlines() == [
        "def move(self, id: str, /, *more: str, to: int=1, **options: str) -> int:",
        '    """Move a job: `mq.jobs.move(id)`."""',
        "    return self._thread.call(lambda: self._jobs.move(id, *more, to=to, **options))",
    ]


@pytest.mark.parametrize(
    ("method", "result", "body"),
    [
        ("def stop(self) -> None: ...", "None", "self._thread.call_sync(self._jobs.stop)"),
        ("@property\n    def size(self) -> int: ...", "int", "return self._jobs.size"),
        (
            "def all(self) -> AsyncIterator[int]: ...",
            "Iterator[int]",
            "return self._thread.iterate(self._jobs.all(), 1)",
        ),
        ("async def due(self) -> Timer: ...", "Timer", "return Timer(self._thread, self._thread.call(self._jobs.due))"),
    ],
)
def test_results_are_converted(method: str, result: str, body: str) -> None:
    assert forwarder(method).endswith(f"(self) -> {result}:\n    {body}")


@pytest.mark.parametrize("result", ["list[Timer]", "Timer | None", "AsyncIterator[Delivered[bytes]]", "Awaitable[int]"])
def test_asynchronous_objects_never_leak(result: str) -> None:
    with pytest.raises(ValueError, match=r"Jobs\.get has a result"):
        forwarder(f"async def get(self) -> {result}: ...")
