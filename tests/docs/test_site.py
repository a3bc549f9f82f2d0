"""The manual builds without a broken link, contains the generated references, and can be searched."""

import json
import subprocess
from pathlib import Path

import pytest
from tools.manual.site import run_generator, stage

pytestmark = pytest.mark.long

SEARCHES = {
    "redelivery": "guides/retries/#redelivery",
    "backpressure": "guides/publishing/#backpressure",
    "graceful shutdown": "guides/consumer-groups/#graceful-shutdown",
    "decommission": "guides/operations/scaling/#decommission-a-node",
    "committed offset": "guides/consumer-groups/#committed-offsets",
    "disk space": "guides/operations/disk-space/",
}


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("manual")
    stage(folder)
    assert run_generator(folder, "build", "--strict") == 0
    return folder / "site"


@pytest.mark.extended
def test_site_builds_and_indexes_the_standard_terms(site: Path) -> None:
    sections = {item["location"]: item for item in json.loads((site / "search.json").read_bytes())["items"]}

    def text(page: str) -> str:
        return " ".join(f"{item['title']} {item['text']}" for at, item in sections.items() if at.startswith(page))

    assert not [location for location in sections if location.startswith("adr/")]
    assert "mq.users.add" in text("reference/sdk/")
    assert "--token" in text("reference/cli/")
    assert "stop_timeout_ms" in text("reference/configuration/")
    assert "corgi_log_syncs_total" in text("reference/metrics/")
    assert "no-quorum" in text("reference/errors/")
    for query, location in SEARCHES.items():
        assert query in sections[location]["title"].lower()


@pytest.mark.integration("node")
def test_search_ranks_the_standard_terms_first(site: Path) -> None:
    script = Path(__file__).with_name("search.js")
    results = json.loads(subprocess.run(["node", script, site, *SEARCHES], capture_output=True, check=True).stdout)
    assert not {query: results[query] for query, location in SEARCHES.items() if location not in results[query][:2]}
