"""The rights on the companions of a topic with results (``base/jobs/job_results``), which follow from those on it."""

from corgi.base.auth.access import Consumer
from corgi.base.jobs import job_results
from corgi.base.topics import part_names
from corgi.core.state.metadata.topics import Topics


def results_consumer(topics: Topics, name: str) -> Consumer | None:
    """Return the topic and its ``results_group`` if ``name`` is, or would be, one of its companions.

    An existing topic must name its source in a label. Otherwise a user could get somebody else's topic, by creating
    the topic whose companion it seems to be.
    """
    source = topics.get(name.rpartition(".")[0])
    if source is None or not source.settings.results_group:
        return None
    companion = topics.get(name)
    if companion is not None and job_results.source_of(name, companion.config) != source.name:
        return None
    return Consumer(source.name, source.settings.results_group)


def queue_of(topics: Topics, name: str) -> str:
    """Return the queue whose results, steps, retries or dead letters the topic ``name`` holds or would hold, or ""."""
    is_companion = part_names.is_results_name(name) or part_names.is_steps_name(name)
    if is_companion and (consumer := results_consumer(topics, name)) is not None:
        return consumer.topic
    if not part_names.holds_letters(name):
        return ""
    stored = topics.get(name)
    recorded = None if stored is None else stored.source
    if recorded is None:
        recorded = part_names.source_of_letters(name, topics.by_name) or part_names.hashed_source(name)
    source = topics.get(recorded)
    return source.name if source is not None and source.settings.queues else ""
