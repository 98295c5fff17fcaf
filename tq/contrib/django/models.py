"""The outbox tables as Django models, for ``migrate``. The columns match ``tq/contrib/outbox/tables.py``."""

from django.db import models


class OutboxRow(models.Model):  # type: ignore[misc]
    """A task that is waiting to be sent, or that the brokers have rejected."""

    seq = models.BigAutoField(primary_key=True)
    task = models.CharField(max_length=36)
    type = models.CharField(max_length=255)
    queue = models.CharField(max_length=255)
    created_ms = models.BigIntegerField()
    data = models.BinaryField()
    sent_ms = models.BigIntegerField(null=True)
    error = models.TextField(null=True)

    class Meta:
        db_table = "tq_outbox"


class OutboxRelay(models.Model):  # type: ignore[misc]
    """The lease that lets one relay send at a time."""

    id = models.IntegerField(primary_key=True)
    holder = models.CharField(max_length=255)
    until_ms = models.BigIntegerField()

    class Meta:
        db_table = "tq_outbox_relay"
