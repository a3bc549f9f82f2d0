"""The warnings about Kafka producers that send keys to the wrong partition. Findings are (code, text)."""

from collections.abc import Iterable, Sequence

from corgi.base.topics.partitioners import PARTITIONERS
lazy from corgi.wire.messages import MisplacedKeys, StatusReply


def misplaced_key_warnings(replies: Iterable[StatusReply]) -> list[tuple[str, str]]:
    """Report each producer once for each topic, whichever nodes have refused it."""
    by_producer: dict[tuple[str, str], list[MisplacedKeys]] = {}
    for reply in replies:
        for report in reply.misplaced_keys:
            by_producer.setdefault((report.topic, report.client_id), []).append(report)
    return [("keys-misplaced", _text(by_producer[producer])) for producer in sorted(by_producer)]


def _text(reports: Sequence[MisplacedKeys]) -> str:
    first = reports[0]
    count = sum([report.batches for report in reports])
    batches = "1 batch" if count == 1 else f"{count:,} batches"
    text = (
        f"the topic {first.topic} has recently refused {batches} of the Kafka client {first.client_id!r} for keys in "
        f"the wrong partition: make the client partition by {first.partitioner}"
    )
    if (wanted := PARTITIONERS.get(first.partitioner)) is not None:
        text += f" (librdkafka: partitioner={wanted.in_librdkafka})"
    matching = [name for name in PARTITIONERS if all(name in report.matching for report in reports)]
    if matching:
        choices = " or ".join([f"partitioner={name} (as in {PARTITIONERS[name].clients})" for name in matching])
        text += f", or use a topic that is created with {choices}, which matches the client's keys"
    return text
