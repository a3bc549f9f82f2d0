"""The table of the outbox, and the row with the identity of its database."""

from typing import Any
from uuid import uuid4

from django.db import migrations, models


def add_identity(apps: Any, schema_editor: Any) -> None:
    rows = apps.get_model("corgi_outbox", "OutboxRow").objects.using(schema_editor.connection.alias)
    rows.create(message_id="identity", origin=uuid4().hex, topic_id=0, partition_number=0)


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("message_id", models.CharField(max_length=100, unique=True)),
                ("producer", models.CharField(max_length=249)),
                ("origin", models.CharField(max_length=100)),
                ("topic", models.CharField(max_length=249)),
                ("topic_id", models.BigIntegerField()),
                ("partition_number", models.IntegerField()),
                ("lane", models.BigIntegerField(null=True)),
            ],
            options={"db_table": "corgi_outbox", "default_permissions": ()},
        ),
        migrations.RunPython(add_identity, migrations.RunPython.noop, hints={"model_name": "outboxrow"}),
    )
