"""Which topics are the queues of functions. The cluster stores no apps: a function is a queue ``APP.FUNCTION``."""

from corgi import TopicDescription
from corgi._internal import is_function_of
from corgi.base.jobs.job_results import GROUP_DEFAULT


def app_of(topic: TopicDescription) -> str:
    """Return the app of a function's queue, or "" for any other topic."""
    name = topic.name.partition(".")[0]
    return name if is_function_of(name, topic) else ""


def is_function(topic: TopicDescription | None, group: str) -> bool:
    """Return whether a consumer group runs a function in this topic."""
    return topic is not None and group == GROUP_DEFAULT and bool(app_of(topic))
