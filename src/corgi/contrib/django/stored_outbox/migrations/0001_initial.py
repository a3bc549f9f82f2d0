"""The table of the stored outbox."""

from typing import Any

from django.db import migrations, models


def compare_names_exactly(_apps: Any, schema_editor: Any) -> None:
    """Replace MySQL's default collation, for which "Mail" and "mail" are one topic."""
    if schema_editor.connection.vendor == "mysql":
        schema_editor.execute("ALTER TABLE corgi_stored_outbox CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin")


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = (
        migrations.CreateModel(
            name="StoredRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("producer", models.CharField(max_length=249)),
                ("topic", models.CharField(max_length=249)),
                ("message_key", models.BinaryField(null=True)),
                ("message_value", models.BinaryField(null=True)),
                ("headers", models.BinaryField(null=True)),
                ("created_ms", models.BigIntegerField()),
                ("partition_number", models.IntegerField(null=True)),
                ("slot", models.IntegerField()),
                ("after_id", models.BigIntegerField(null=True)),
                ("token", models.BigIntegerField()),
                ("run_id", models.CharField(max_length=100, null=True)),
                ("origin", models.CharField(max_length=100, null=True)),
                ("run_topic", models.BigIntegerField(null=True)),
                ("run_partition", models.IntegerField(null=True)),
                ("journal_offset", models.BigIntegerField(null=True)),
                ("error", models.TextField(null=True)),
                ("held_slot", models.IntegerField(null=True, db_index=True)),
            ],
            options={"db_table": "corgi_stored_outbox", "default_permissions": ()},
        ),
        migrations.RunPython(
            compare_names_exactly, migrations.RunPython.noop, atomic=False, hints={"model_name": "storedrow"}
        ),
    )
