"""The table of the stored outbox. ``contrib/stored_outbox/rows`` describes its columns."""

from typing import Any

from django.db import models

from corgi.contrib.outbox.rows import ID_CHARACTERS_MAX, ORIGIN_CHARACTERS_MAX
from corgi.contrib.stored_outbox.rows import TABLE
from corgi.integration import NAME_MAX


class Messages(models.Manager):  # type: ignore[misc]
    """Hides the relay's own rows from ``dumpdata``. ``loaddata`` cannot set PostgreSQL's sequence to a negative ID."""

    def get_queryset(self) -> Any:
        return super().get_queryset().filter(id__gte=0)


class StoredRow(models.Model):  # type: ignore[misc]
    id = models.BigAutoField(primary_key=True)
    producer = models.CharField(max_length=NAME_MAX)
    topic = models.CharField(max_length=NAME_MAX)
    message_key = models.BinaryField(null=True)
    message_value = models.BinaryField(null=True)
    headers = models.BinaryField(null=True)
    created_ms = models.BigIntegerField()
    partition_number = models.IntegerField(null=True)
    slot = models.IntegerField()
    after_id = models.BigIntegerField(null=True)
    token = models.BigIntegerField()
    run_id = models.CharField(max_length=ID_CHARACTERS_MAX, null=True)
    origin = models.CharField(max_length=ORIGIN_CHARACTERS_MAX, null=True)
    run_topic = models.BigIntegerField(null=True)
    run_partition = models.IntegerField(null=True)
    journal_offset = models.BigIntegerField(null=True)
    error = models.TextField(null=True)
    held_slot = models.IntegerField(null=True, db_index=True)

    objects = Messages()

    class Meta:
        db_table = TABLE
        default_permissions = ()
