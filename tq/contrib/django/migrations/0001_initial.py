"""Create the outbox tables."""

from typing import Any, ClassVar

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    dependencies: ClassVar[list[Any]] = []
    operations: ClassVar[list[Any]] = [
        migrations.CreateModel(
            name="OutboxRelay",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("holder", models.CharField(max_length=255)),
                ("until_ms", models.BigIntegerField()),
            ],
            options={"db_table": "tq_outbox_relay"},
        ),
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("seq", models.BigAutoField(primary_key=True, serialize=False)),
                ("task", models.CharField(max_length=36)),
                ("type", models.CharField(max_length=255)),
                ("queue", models.CharField(max_length=255)),
                ("created_ms", models.BigIntegerField()),
                ("data", models.BinaryField()),
                ("sent_ms", models.BigIntegerField(null=True)),
                ("error", models.TextField(null=True)),
            ],
            options={"db_table": "tq_outbox"},
        ),
    ]
