"""The features that a run combines with its queue topic, and the topic settings that follow from them."""

from collections.abc import Collection
from random import Random

from corgi.client.topics.generated_settings import TopicSettings
from corgi.lab.sim.world import World

RETENTION = "retention"  # by size or age, short enough to overtake slow workers
LIMITS = "limits"  # on the length or age of each queue
TRANSACTIONS = "transactions"  # atomic blocks of several messages
TIMER_BURSTS = "timer-bursts"  # delayed messages with the same key and due time
RESETS = "resets"  # of a consumer group, forwards and backwards
PURGES = "purges"  # of single queues
LOOKUPS = "lookups"  # queries about single queues, checked against the ledger
RECREATE = "recreate"  # the topic is deleted and created again
SETTLED = "settled"  # cleanup="settled"
ONCE = "once"  # a second topic with deduplication, a schedule, reads by key and a receiver
SHARES = "shares"  # a Kafka share group
JOBS = "jobs"  # a second topic with priorities, expiry, pauses and limits
TIMERS = "timers"  # a second topic with delays, a schedule that must fire, and deduplication windows
POLLS = "polls"  # a second topic that is consumed with the timed leases of SQS
FULL = "full"  # a max_bytes that the publisher reaches

# The share of the seeds with queues that have each feature.
FEATURES = {
    RETENTION: 0.3,
    LIMITS: 0.3,
    TRANSACTIONS: 0.3,
    TIMER_BURSTS: 0.4,
    RESETS: 0.25,
    PURGES: 0.2,
    LOOKUPS: 0.5,
    RECREATE: 0.15,
    SETTLED: 0.35,
    ONCE: 0.3,
    SHARES: 0.4,
    JOBS: 0.3,
    TIMERS: 0.25,
    POLLS: 0.25,
    FULL: 0.15,
}


def draw_features(world: World, wanted: Collection[str] | None) -> frozenset[str]:
    """Return the features of a run: those in ``wanted``, or the seed's choice if that is None."""
    if wanted is None:
        wanted = [name for name, share in FEATURES.items() if world.stream(f"feature/{name}").random() < share]
    features = frozenset(wanted)
    return features - {SHARES} if RECREATE in features else features  # share members know only one topic id


def draw_settings(chance: Random, features: Collection[str], groups: list[str]) -> TopicSettings:
    """Return the settings of a topic with these consumer groups."""
    settings: TopicSettings = {"queues": True, "delays": True}
    if RETENTION in features:
        if chance.random() < 0.6:
            settings["retention_bytes"] = chance.choice((300, 1_500, 4_000))
        else:
            settings["retention_ms"] = chance.choice((1_000, 3_000))
    if LIMITS in features:
        if chance.random() < 0.7:
            settings["queue_messages_max"] = chance.choice((1, 2, 5))
        else:
            settings["queue_age_ms"] = chance.choice((1_000, 3_000))
    if (RETENTION in features or LIMITS in features) and chance.random() < 0.6:
        settings["queue_dead_letters"] = True
    if SETTLED in features:
        undeclared = len(groups) > 1 and chance.random() < 0.25  # that group may miss messages, but must not stall
        settings |= {"cleanup": "settled", "cleanup_groups": groups[:-1] if undeclared else groups}
    if FULL in features:
        settings["max_bytes"] = chance.choice((200, 800, 3_000))
    return settings
