"""Project conventions that no linter checks.

Each rule is a function that takes a file's text and yields violations. It is tested on a text that breaks the rule, and
then run on the repository.
"""

import ast
import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from tools.contracts import find_cycles

from corgi.base import levels

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "src" / "corgi"
TOP_LEVEL = (
    ".ci", ".github", "benchmarks", "deploy", "docs", "examples", "packaging", "src", "tests", "tools",
    ".*ignore", "Makefile", "*.lock", "*.md", "*.toml", "requirements*.txt",
)  # fmt: skip

# The names are split because the rule also applies to this file.
REGISTRY_HOSTS = [
    "py" + "pi.org",
    "python" + "hosted.org",
    "registry." + "npmjs",
    "crates" + ".io",
    "proxy." + "golang",
    "repo." + "maven",
    "deb." + "debian.org",
]
NAMES_A_REGISTRY = re.compile("|".join(map(re.escape, REGISTRY_HOSTS)), re.IGNORECASE)
NAMES_A_MACHINE = re.compile(r"(?<![\w.~/<>-])/(?:work|root|home/\w[\w.-]*)(?![\w.-])")

# Cheap prefilters, so that most files need neither the parser nor the slow patterns.
MACHINE_FOLDERS = ["/" + name for name in ("work", "root", "home/")]
DOCUMENTED = re.compile(r'r?"""\w')
MAY_NAME_A_TEST_MODULE = re.compile(r"test_(?<!def test_)(?<!\wtest_)")


def complaints_about_module(text: str) -> Iterator[str]:
    """Check that a module has a docstring."""
    if DOCUMENTED.match(text):
        return
    try:
        tree = ast.parse(text)
    except SyntaxError as error:
        yield f"does not parse: {error}"
        return
    if not ast.get_docstring(tree):
        yield "has no docstring"


def complaints_about_imports(text: str) -> Iterator[str]:
    """Check that no test module is imported. Shared helpers belong in support modules."""
    if not MAY_NAME_A_TEST_MODULE.search(text):
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = getattr(node, "module", None) or ""
            parts = [part for alias in node.names for part in f"{package}.{alias.name}".split(".")]
            if found := next((part for part in parts if part.startswith("test_")), None):
                yield f"line {node.lineno} imports {found}: move the shared helper to a support module"


def complaints_about_text(text: str) -> Iterator[str]:
    """Check that a file names no package registry and no machine-specific path."""
    lower = text.lower()
    if not any(part in lower for part in (*REGISTRY_HOSTS, *MACHINE_FOLDERS)):
        return
    for number, line in enumerate(text.splitlines(), start=1):
        if found := NAMES_A_REGISTRY.search(line):
            yield f"line {number} names the registry {found.group()}"
        if found := NAMES_A_MACHINE.search(line):
            yield f"line {number} names {found.group()}, a path of one machine"


FILE_TYPES = ("jsonl", "json", "toml", "md")
NAMES_A_MODULE = re.compile(r"`(?:corgi[./])?([a-z]+(?:[./][a-z_]+)+)`")


def complaints_about_names(text: str) -> Iterator[str]:
    """Check that each qualified name (`core/paxos/replica`, `corgi.lab.sim.run`) is a module or is in one."""
    for name in NAMES_A_MODULE.findall(text):
        parts = re.split(r"[./]", name)
        if parts[-1] in FILE_TYPES or not (SOURCE / parts[0]).is_dir():
            continue
        path, holder = SOURCE.joinpath(*parts), SOURCE.joinpath(*parts[:-1])
        if not (path.is_dir() or path.with_suffix(".py").is_file() or holder.with_suffix(".py").is_file()):
            yield f"names {name}, which is not there"


REPLICA_PACKAGES = (
    "replication",
    "election",
    "paxos_groups",
    "node",
    "peers",
    "time",
    "storage",
    "recovery",
    "membership",
    "backup",
)
LED = ("term.group", "part.group", "partition.group")  # groups that this node is known to lead


def complaints_about_reaching(text: str) -> Iterator[str]:
    """Check that a function that reads a Paxos group's state by number leads the group or checks that it is local."""
    for function in ast.walk(ast.parse(text)):
        if isinstance(function, ast.FunctionDef):
            code = ast.unparse(function)
            taken = [number for number in re.findall(r"(?<!term\.)\bgroups\[([^]]+)", code) if number not in LED]
            if taken and ".machine" in code and not re.search(r"\.is_serving\b|\.leading\b", code):
                yield f"{function.name} reaches for the state of group {taken[0]}: ask its leader"


MAY_DESCRIBE_A_TYPE = re.compile(r"Decoder[(\[]|type_info|schema_components|msgspec\.(convert|\w+\.decode)\(")
DESCRIBES_A_TYPE = re.compile(r"(?:msgspec|types)\.(?:\w+\.)?(Decoder|decode|convert|type_info|schema_components)\b")
SAFE_DECODERS = (
    "wire/codec.py",  # all instances are created at import
    "broker/service/answers.py",  # likewise
    "gateway/schema.py",  # its caller holds the lock
)


def complaints_about_decoders(text: str) -> Iterator[str]:
    """Check that msgspec first sees a class at import or under DECODER_LOCK. Otherwise threads can crash it."""

    def visit(node: ast.AST, in_function: bool) -> Iterator[str]:
        if isinstance(node, ast.With) and "DECODER_LOCK" in [ast.unparse(item) for item in node.items]:
            return
        if in_function and isinstance(node, ast.Call):
            called = DESCRIBES_A_TYPE.match(ast.unparse(node.func))
            if called:
                kinds = node.args[1:] if called[1] in ("decode", "convert") else node.args
                kinds = [*kinds, *(keyword.value for keyword in node.keywords if keyword.arg == "type")]
                names = [name.id for kind in kinds for name in ast.walk(kind) if isinstance(name, ast.Name)]
                if not set(names) <= {"bytes", "dict", "int", "list", "str", "tuple"}:
                    yield f"line {node.lineno}: create the decoder at import, or hold DECODER_LOCK"
        for child in ast.iter_child_nodes(node):
            yield from visit(
                child, in_function or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
            )

    if MAY_DESCRIBE_A_TYPE.search(text):
        yield from visit(ast.parse(text), False)


def complaints_about_tasks(text: str) -> Iterator[str]:
    """Check that tasks start through ``start_task``, so that a loop's task factory does not decide when they start."""
    for call in re.findall(r"\b(?:asyncio|\w*loop(?:\(\))?)\.create_task\(", text):
        yield f"calls {call}...): use start_task"


def complaints_about_pins(text: str) -> Iterator[str]:
    """Check that every requirement has an exact version and at least one hash, and that no line names an index."""
    for entry in re.sub(r"\\\n", " ", text).splitlines():
        line = entry.strip()
        if not line or line.startswith("#"):
            continue
        if not re.match(r"[\w.-]+(\[[\w,-]+\])?==[\w.!+]+", line):
            yield f"is not a pin: {line[:60]}"
        elif "--hash=sha256:" not in line:
            yield f"has no hash: {line[:60]}"


def project_files(folder: Path = ROOT) -> Iterator[Path]:
    """Yield the project's files, without asking git. A user's own files beside them, such as a log, are omitted."""
    ignored = [line.strip("/") for line in text_of(ROOT / ".gitignore").splitlines() if line]
    for path in folder.iterdir():
        if folder == ROOT and not any(map(path.match, TOP_LEVEL)):
            continue
        if not any(map(path.match, ignored)):
            yield from project_files(path) if path.is_dir() else [path]


def text_of(path: Path) -> str:
    """Return the text of a file, or "" if the file is binary or missing."""
    try:
        return path.read_text(encoding="utf-8")
    except UnicodeDecodeError, FileNotFoundError:
        return ""


def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def told(path: Path, complaints: Iterator[str]) -> list[str]:
    return [f"{path.relative_to(ROOT)} {complaint}" for complaint in complaints]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("x = 1\n", "has no docstring"),
        ("def (:\n", "does not parse"),
    ],
)
def test_a_bad_module_is_noticed(text: str, complaint: str) -> None:
    assert [found for found in complaints_about_module(text) if found.startswith(complaint)]


@pytest.mark.parametrize(
    "line",
    [
        *(f"index = {host}" for host in REGISTRY_HOSTS),
        "cd /" + "work/main",
        "'/" + "root'",
        "see /" + "home/corgi/notes",
    ],
)
def test_an_address_is_noticed(line: str) -> None:
    assert len(list(complaints_about_text(line))) == 1


@pytest.mark.parametrize("line", ["~/" + "work/corgi", "teams/work", "/" + "home/<user>", "/rooted", "GET /homes/1"])
def test_harmless_path_is_allowed(line: str) -> None:
    assert not list(complaints_about_text(line))


@pytest.mark.parametrize("line", ["rich==15.0.0\n", "rich>=15 \\\n    --hash=sha256:00\n", "--index-url somewhere\n"])
def test_a_loose_pin_is_noticed(line: str) -> None:
    assert len(list(complaints_about_pins(line))) == 1


def test_modules_have_docstrings() -> None:
    modules = sorted(SOURCE.rglob("*.py"))
    assert not [line for path in modules for line in told(path, complaints_about_module(text_of(path)))]


@pytest.mark.parametrize(
    ("text", "count"), [("`core/paxos/replicas`", 1), ("``core.paxos.replica.Replica``", 0), ("`a.b`", 0)]
)
def test_missing_module_is_detected(text: str, count: int) -> None:
    assert len(list(complaints_about_names(text))) == count


def test_referenced_modules_exist() -> None:
    files = [*SOURCE.rglob("*.py"), *(ROOT / "docs").rglob("*.md"), ROOT / "CONTRIBUTING.md", ROOT / "RELEASING.md"]
    files.remove(ROOT / "docs/guides/operations/kubernetes.md")  # its dotted names are the chart's values
    assert not [line for path in files for line in told(path, complaints_about_names(text_of(path)))]


@pytest.mark.parametrize(
    ("line", "count"),
    [("host.groups[0].machine", 1), ("g = groups[n]; g.machine", 1), ("g = groups[n]; g.is_serving and g.machine", 0)],
)
def test_direct_group_access_is_detected(line: str, count: int) -> None:
    assert len(list(complaints_about_reaching(f"def read(): {line}"))) == count


def test_services_do_not_access_paxos_groups_directly() -> None:
    files = list(SOURCE.glob("broker/*/**/*.py"))
    readers = [path for path in files if path.parent.name not in REPLICA_PACKAGES and ".machine" in text_of(path)]
    assert readers
    assert not [line for path in readers for line in told(path, complaints_about_reaching(text_of(path)))]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("def f(): msgspec.msgpack.decode(data, type=list[Topic])", 1),
        ("def f(): msgspec.json.Decoder(kind)", 1),
        ("def f(): msgspec.inspect.type_info(kind)", 1),
        ("f = lambda: msgspec.convert(data, Topic)", 1),
        ("def f(): msgspec.json.decode(data, type=tuple[int, str])", 0),
        ("def f():\n with DECODER_LOCK: msgspec.convert(data, Topic)", 0),
        ("decoder = msgspec.json.Decoder(Topic)", 0),
    ],
)
def test_a_late_decoder_is_noticed(text: str, count: int) -> None:
    assert len(list(complaints_about_decoders(text))) == count


def test_decoders_are_safe_in_threads() -> None:
    files = set(SOURCE.rglob("*.py")) - {SOURCE / name for name in SAFE_DECODERS}
    assert not [line for path in sorted(files) for line in told(path, complaints_about_decoders(text_of(path)))]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("from test_a import b", 1),
        ("import tests.a.test_b", 1),
        ("from a import test_b", 1),
        ("from world import a", 0),
    ],
)
def test_an_import_of_a_test_module_is_noticed(text: str, count: int) -> None:
    assert len(list(complaints_about_imports(text))) == count


@pytest.mark.parametrize(
    ("text", "count"), [("asyncio.create_task(a)", 1), ("self._loop.create_task(a)", 1), ("start_task(a)", 0)]
)
def test_a_bare_task_is_noticed(text: str, count: int) -> None:
    assert len(list(complaints_about_tasks(text))) == count


def test_tasks_start_through_one_function() -> None:
    files = sorted(set(SOURCE.rglob("*.py")) - {SOURCE / "client/tasks.py"})
    assert not [line for path in files for line in told(path, complaints_about_tasks(text_of(path)))]


def test_no_test_module_is_imported() -> None:
    tests = sorted((ROOT / "tests").rglob("*.py"))
    assert not [line for path in tests for line in told(path, complaints_about_imports(text_of(path)))]


def test_import_cycles_are_found() -> None:
    assert find_cycles({"a": {"b", "c"}, "b": {"c"}, "c": set()}) == []
    (cycle,) = find_cycles({"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set()})
    assert set(pairwise(cycle)) == {("a", "b"), ("b", "c"), ("c", "a")}


def test_no_file_names_a_registry_or_a_machine() -> None:
    files = list(project_files())
    assert ROOT / "pyproject.toml" in files
    assert not [line for path in files for line in told(path, complaints_about_text(text_of(path)))]


@pytest.mark.parametrize("name", ["requirements.txt", "requirements-dev.txt"])
def test_requirements_are_pinned_and_hashed(name: str) -> None:
    text = (ROOT / name).read_text(encoding="utf-8")
    assert "==" in text
    assert not list(complaints_about_pins(text))


def test_users_get_the_versions_that_the_tests_ran_with() -> None:
    pin = re.compile(r"^[\w.-]+==\S+", re.MULTILINE)
    ours, theirs = ((ROOT / name).read_text() for name in ("requirements-dev.txt", "requirements.txt"))
    assert set(pin.findall(theirs)) <= set(pin.findall(ours))


def test_every_package_has_its_place_in_the_import_order() -> None:
    contracts = project()["tool"]["importlinter"]["contracts"]
    (layers,) = (
        contract["layers"] for contract in contracts if contract["type"] == "layers" and "containers" not in contract
    )
    placed = {name.removeprefix("corgi.") for layer in layers for name in re.findall(r"[\w.]+", layer)}
    packages = {path.parent.name for path in SOURCE.glob("[!_]*/*.py")}
    assert len(packages) <= 12
    assert packages <= placed, "a package is missing from the layers in pyproject.toml"
    guide = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    assert not [name for name in sorted(placed) if f"`{name}`" not in guide], "CONTRIBUTING.md lacks a package"


def test_every_runtime_dependency_has_its_reason() -> None:
    names = [re.match(r"[\w.-]+", entry) for entry in project()["project"]["dependencies"]]
    reasons = (ROOT / "docs/adr/0000-dependencies.md").read_text(encoding="utf-8")
    assert not [name.group() for name in names if name and f"| `{name.group()}` |" not in reasons]


def test_every_decision_is_in_the_index() -> None:
    folder = ROOT / "docs" / "adr"
    index = (folder / "README.md").read_text(encoding="utf-8")
    assert not [path.name for path in sorted(folder.glob("[0-9]*.md")) if f"({path.name})" not in index]


def test_test_module_names_are_unique() -> None:
    """pytest imports test modules by base name, so it cannot collect two with the same name."""
    counts = Counter(path.name for path in (ROOT / "tests").rglob("test_*.py"))
    assert [name for name, count in counts.items() if count > 1] == []


# They read or write stored data, or let a Paxos group rise through the earlier levels.
KNOW_EARLY_LEVELS = ("base/", "core/", "server/backup/", "lab/", "broker/replication/fencing", "broker/time/elapsed")
LEVEL_NAMES = {name: level for name, level in vars(levels).items() if type(level) is int and name.isupper()}
FEATURES = {name: level for name, level in LEVEL_NAMES.items() if name not in ("FIRST", "SERVED", "NEWEST")}
MARK = re.compile(r"Until level (\d+):")
# What stands for a feature level or a protocol version without naming it.
STAND_IN = re.compile(r"[\w.]*journal\.format|state\.format|\w*newest_format|(self\.)?_format\(.*\)|[\w.]*\.level")


def complaints_about_marks(text: str) -> Iterator[str]:
    """Check that the code for a level that is no longer served has been deleted."""
    for level in MARK.findall(text):
        if int(level) != levels.SERVED + 1:
            yield f"has the mark of level {level}: delete that code, or mark it with the unreleased level"


def complaints_about_levels(text: str, features: dict[str, int] = FEATURES) -> Iterator[str]:
    """Check that each branch on a feature level is for the unreleased one, and has the mark in its function."""
    if not re.search(r"level|format", text):
        return
    lines = text.splitlines()
    for name in re.findall(r"\blevels(?:\.| import .*\b)([A-Z_]+)\b", text):
        if features.get(name, levels.SERVED + 1) <= levels.SERVED:
            yield f"uses {name}, which every served cluster has: delete the branch"
    for function in ast.walk(ast.parse(text)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            first = min([function.lineno, *[one.lineno - 1 for one in function.decorator_list]])
            if not MARK.search("\n".join(lines[first - 1 : function.end_lineno])):
                for check in level_checks(function, features):
                    yield f"{function.name} depends on {check} without the mark 'Until level {levels.SERVED + 1}:'"


def level_checks(function: ast.AST, features: dict[str, int]) -> Iterator[str]:
    for node in ast.walk(function):
        match node:
            case ast.Attribute(ast.Name("levels"), name) if features.get(name, 0) > levels.SERVED:
                yield name
                continue
            case ast.If(test) | ast.IfExp(test) | ast.UnaryOp(ast.Not(), test) | ast.Call(ast.Name("bool"), [test]):
                tested = [test]
            case ast.Compare(test, _, [ast.Constant(int())]):
                tested = [test]
            case ast.BoolOp(_, tested) | ast.comprehension(ifs=tested):
                pass
            case _:
                continue
        yield from filter(STAND_IN.fullmatch, map(ast.unparse, tested))


@pytest.mark.parametrize(
    "check",
    [
        "if level >= levels.OLD: pass",
        "if level >= levels.NEW: pass",
        "if not self.journal.format: pass",
        "shares = bool(journal.format)",
        "if message.handles and self._format(part): pass",
        "if routing.level >= 11: pass",
    ],
)
def test_unmarked_branch_on_a_level_is_found(check: str) -> None:
    features = {"OLD": levels.SERVED, "NEW": levels.SERVED + 1}
    assert list(complaints_about_levels(f"def f():\n    {check}\n", features))
    marked = f"def f():\n    {check}  # Until level {levels.SERVED + 1}: a reason.\n"
    assert bool(list(complaints_about_levels(marked, features))) == ("OLD" in check)


def test_mark_of_a_served_level_is_found() -> None:
    assert list(complaints_about_marks(f"# Until level {levels.SERVED}: a reason."))
    assert not list(complaints_about_marks(f"# Until level {levels.SERVED + 1}: a reason."))


def test_only_stored_data_needs_the_levels_up_to_the_served_one() -> None:
    found = []
    for path in SOURCE.rglob("*.py"):
        found += told(path, complaints_about_marks(text_of(path)))
        if not path.relative_to(SOURCE).as_posix().startswith(KNOW_EARLY_LEVELS):
            found += told(path, complaints_about_levels(text_of(path)))
    assert not found
