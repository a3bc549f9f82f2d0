"""The table of the outbox. ``contrib/outbox/rows`` describes its columns."""

from django.db import models

from corgi.contrib.outbox.rows import ID_CHARACTERS_MAX, ORIGIN_CHARACTERS_MAX, TABLE
from corgi.integration import NAME_MAX


class OutboxRow(models.Model):  # type: ignore[misc]
    id = models.BigAutoField(primary_key=True)
    message_id = models.CharField(max_length=ID_CHARACTERS_MAX, unique=True)
    producer = models.CharField(max_length=NAME_MAX)
    origin = models.CharField(max_length=ORIGIN_CHARACTERS_MAX)
    topic = models.CharField(max_length=NAME_MAX)
    topic_id = models.BigIntegerField()
    partition_number = models.IntegerField()
    lane = models.BigIntegerField(null=True)

    class Meta:
        db_table = TABLE
        default_permissions = ()
