"""Cluster settings: their validation, the topics that get the defaults, and their stored form."""

import msgspec
import pytest

from corgi.base.errors import CorgiError
from corgi.core.state.metadata.cluster_settings import check_cluster_settings, topic_defaults
from corgi.core.state.metadata.nodes import Nodes, View, encode_changes, settings_change

STORED = {"retention_ms": "5", "transaction_timeout_max_ms": "7"}


@pytest.mark.parametrize(
    ("name", "config", "applies"),
    [
        ("orders", {}, True),
        ("orders", {"cleanup": "compact,delete"}, True),
        ("orders", {"cleanup": "compact"}, False),
        ("orders", {"queues": "true"}, False),
        ("orders.dead.billing", {}, False),
        ("orders.retry.billing", {}, False),
    ],
)
def test_unfinished_work_and_state_get_no_default_retention(name: str, config: dict[str, str], applies: bool) -> None:
    assert topic_defaults(STORED, name, config) == ({"retention_ms": "5"} if applies else {})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("retention_ms", "0"),
        ("retention_bytes", "1 GB"),
        ("transaction_timeout_max_ms", "-1"),
        ("cleanup", None),
        ("offset_expiry_ms", "10080"),  # Kafka's default, which is in minutes
        ("transactional_id_expiry_ms", "-1"),
    ],
)
def test_an_invalid_setting_is_named(key: str, value: str | None) -> None:
    with pytest.raises(CorgiError, match=key):
        check_cluster_settings({key: value})


def test_settings_are_encoded_only_while_there_are_any() -> None:
    nodes = Nodes()
    fields = len(nodes.view.encodable())
    view = nodes.stage(encode_changes([settings_change(STORED)], 0))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(view.encodable()), type=View).settings == STORED
    nodes.commit(view)
    assert len(nodes.stage(encode_changes([settings_change({})], 0)).encodable()) == fields
