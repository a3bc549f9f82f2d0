"""The pytest plugin, in a project that has none of this repository's settings."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/testing.md"
# pytest does this for each package that an installed wheel with a plugin lists. An editable installation lists none.
AS_FROM_A_WHEEL = """
import pytest
pytest.register_assert_rewrite("corgi")
"""
REWRITTEN_MODULES = """
import sys
import corgi.base.errors

def test_only_the_project_is_rewritten(corgi_embedded):
    rewritten = {name for name, module in sys.modules.items() if "@pytest_ar" in getattr(module, "__dict__", ())}
    assert __name__ in rewritten
    loaded_with_the_plugin = {"corgi._installation", "corgi.testing", "corgi.testing.plugin"}
    assert {name for name in rewritten if name.startswith("corgi.")} <= loaded_with_the_plugin
"""
AROUND_THE_CLOCK_EXAMPLE = """
import corgi
import pytest

app, mails = corgi.App("travel"), []

@app.job()
async def approval(job: corgi.Context) -> None:
    await job.sleep("patience", "1d")
    mails.append("reminder")

@pytest.mark.asyncio
async def test_reminder(corgi_embedded):
"""


def run_pytest(project: Path, source: str, *plugins: str) -> None:
    (project / "pytest.ini").touch()
    (project / "test_project.py").write_text(source)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *(f"-p{name}" for name in plugins)]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout


def test_corgis_assertions_are_not_rewritten(tmp_path: Path) -> None:
    (tmp_path / "as_from_a_wheel.py").write_text(AS_FROM_A_WHEEL)
    run_pytest(tmp_path, REWRITTEN_MODULES, "as_from_a_wheel", "corgi")


def test_example_of_the_guide_passes_as_printed(tmp_path: Path) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```$", GUIDE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    example, of_app, of_clock = [block for block in blocks if "corgi_embedded" in block]
    run_pytest(tmp_path, example, "asyncio", "corgi")
    functions = GUIDE.with_name("functions.md").read_text(encoding="utf-8")
    run_pytest(tmp_path, re.search(r"```python\n(.*?)```", functions, re.DOTALL)[1] + of_app, "corgi")
    run_pytest(tmp_path, AROUND_THE_CLOCK_EXAMPLE + textwrap.indent(of_clock, "    "), "asyncio", "corgi")
