"""A copy has its source's partitioner, or the one that ``--set`` gives it."""

import pytest

from corgi.mirror.final_settings import final_settings, with_overridden
from corgi.mirror.kafka.translation import translate_settings
from corgi.mirror.source import Settings


@pytest.mark.parametrize("overrides", [{"corgi.partitioner": "crc32"}, {"corgi.queues": "true"}])
def test_promotion_keeps_an_overridden_fixed_setting(overrides):
    copy = with_overridden(translate_settings([], overrides, 3), overrides).values
    assert len(copy) == 2
    assert final_settings("t", copy, Settings({})).changes == {}
