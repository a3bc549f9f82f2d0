"""The manual builds without a broken link, contains the generated references, and can be searched."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from tools.manual.references import client_attributes, sdk_sections
from tools.manual.site import run_generator, stage

import corgi

pytestmark = pytest.mark.long

SEARCHES = {
    "redelivery": "guides/retries/#redelivery",
    "backpressure": "guides/publishing/#backpressure",
    "graceful shutdown": "guides/consumer-groups/#graceful-shutdown",
    "decommission": "guides/operations/scaling/#decommission-a-node",
    "committed offset": "guides/consumer-groups/#committed-offsets",
    "disk space": "guides/operations/disk-space/",
}
INTERNAL = {"join", "topic_known"}  # public by name only, and not in the reference


def test_the_site_builds_and_search_finds_the_standard_terms(tmp_path: Path) -> None:
    stage(tmp_path)
    assert run_generator(tmp_path, "build", "--strict") == 0
    site = tmp_path / "site"
    sections = {item["location"]: item for item in json.loads((site / "search.json").read_bytes())["items"]}

    def text(page: str) -> str:
        return " ".join(f"{item['title']} {item['text']}" for at, item in sections.items() if at.startswith(page))

    paths = [path for section in sdk_sections().values() for path in section.values()]
    for kind in (corgi.Corgi, *client_attributes().values()):
        members = {name for name in dir(kind) if not name.startswith(("_", "open_"))} - INTERNAL
        paths += [f"{kind.__module__}.{kind.__name__}.{name}" for name in members]
    assert "corgi.client.admin.users.Users.add" in paths
    assert not [path for path in paths if f"reference/sdk/#{path}" not in sections]
    assert "open_subscription" not in text("reference/sdk/")
    assert "--token" in text("reference/cli/")
    assert "--word" not in text("reference/cli/")
    assert "stop_timeout_ms" in text("reference/configuration/")
    assert "corgi_log_syncs_total" in text("reference/metrics/")
    assert "no-quorum" in text("reference/errors/")
    for query, location in SEARCHES.items():
        assert query in sections[location]["title"].lower()

    if (node := shutil.which("node")) is None:
        pytest.skip("ranking search results needs Node.js; everything else was checked")
    script = Path(__file__).with_name("search.js")
    results = json.loads(subprocess.run([node, script, site, *SEARCHES], capture_output=True, check=True).stdout)
    assert not {query: results[query] for query, location in SEARCHES.items() if location not in results[query][:2]}
