"""Drop the NOTIFY trigger that the first migration created on PostgreSQL in tq 0.3.0.

The trigger serializes commits and prevents two-phase commit. The outbox works with and without this migration.
"""

from typing import Any, ClassVar

from django.db import migrations

from tq.contrib.outbox.postgresql import DROP_TRIGGER


def drop_trigger(_apps: Any, schema_editor: Any) -> None:
    if schema_editor.connection.vendor == "postgresql":
        schema_editor.execute(DROP_TRIGGER, None)


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies: ClassVar[list[Any]] = [("tq", "0001_initial")]
    operations: ClassVar[list[Any]] = [migrations.RunPython(drop_trigger, migrations.RunPython.noop)]
