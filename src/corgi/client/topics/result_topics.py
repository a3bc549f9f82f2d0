"""The settings of a topic with results and of its companion topics (``base/jobs/job_results``)."""

import json
from collections.abc import Mapping

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.topics.part_names import batches_name, is_batches_name, results_name
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.client.arguments import Duration, seconds, topic_name


def with_results(name: str, config: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of a new topic with results. By default, its only cleanup group gives them."""
    if is_batches_name(name):
        raise CorgiError("invalid-argument", f"a topic with results cannot be named like one of batches: {name!r}")
    for companion in companion_names(name):
        topic_name(companion)
    settings = ParsedSettings.of(config)
    if settings.results_group:
        return dict(config)
    if len(settings.cleanup_groups) > 1:
        hint = "name one of them with results_group=..."
        raise CorgiError("invalid-argument", f"several consumer groups could give the results of {name!r}", hint=hint)
    return {**config, "results_group": next(iter(settings.cleanup_groups), job_results.GROUP_DEFAULT)}


def companion_names(name: str) -> tuple[str, str]:
    return results_name(name), batches_name(name)


def retention_ms(results: Duration) -> int:
    """Validate the argument ``results``. Raises "invalid-argument"."""
    return max(int(seconds(results, "results") * 1000), 1)


def companions(name: str, config: Mapping[str, str], keep_ms: int) -> dict[str, dict[str, str]]:
    """Return the settings of each companion of a topic with these settings."""
    settings = ParsedSettings.of(config)
    shared = {job_results.SOURCE_LABEL: name, "durability": settings.durability, "retention_bytes": "-1"}
    results = {"cleanup": "compact,delete", "retention_ms": str(keep_ms)}
    batches = {"queues": "true", "keyless": "true", "results_group": settings.results_group, "retention_ms": "-1"}
    batches |= {"cleanup": "settled", "cleanup_groups": json.dumps([settings.results_group])}
    return dict(zip(companion_names(name), (shared | results, shared | batches), strict=True))
