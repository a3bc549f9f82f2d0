"""A copy has its source's partitioner, or the one that ``--set`` gives it."""

import pytest

from corgi.base.ids import TopicId
from corgi.base.levels import PARTITIONERS
from corgi.mirror.corgi_source import _settings
from corgi.mirror.deferred_settings import without_deferred
from corgi.mirror.final_settings import final_settings, with_overridden
from corgi.mirror.kafka.translation import translate_settings
from corgi.mirror.source import Settings
from corgi.wire.messages import TopicInfo


def test_standby_never_gets_a_copy_without_the_partitioner():
    source = TopicInfo("t", TopicId(16), (0,), {"partitioner": "crc32"})
    assert without_deferred(_settings(source, 3), PARTITIONERS - 1).values == source.config


@pytest.mark.parametrize("overrides", [{"corgi.partitioner": "crc32"}, {"corgi.queues": "true"}])
def test_promotion_keeps_an_overridden_fixed_setting(overrides):
    copy = with_overridden(translate_settings([], overrides, 3), overrides).values
    assert len(copy) == 2
    assert final_settings("t", copy, Settings({})).changes == {}
