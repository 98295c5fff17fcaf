"""The Django app configuration, which provides ``manage.py tq_worker`` and enables the outbox."""

import sys

from django.apps import AppConfig
from django.core import checks
from django.core.signals import request_started
from django.db.models.signals import post_migrate, pre_migrate

from tq.client.operations.outbox_search import OUTBOX_SEARCHES, OWNER_SEARCHES
from tq.contrib.automatic.django_tenants import note_request_start
lazy from tq.contrib.django.celery_outbox import patch_celery
lazy from tq.contrib.django.checks import check_outbox_table, check_tenant_outboxes
lazy from tq.contrib.django.default_outbox import find_in_outbox, find_owned, note_migration
lazy from tq.contrib.django.outbox import install_outbox
lazy from tq.contrib.django.row_deletion import watch_requests


class TqConfig(AppConfig):  # type: ignore[misc]
    name = "tq.contrib.django"
    label = "tq"
    verbose_name = "tq"

    def ready(self) -> None:
        """Enable the transactional outbox for tq's submissions and for Celery's ``delay_on_commit``, once Django has
        started.
        """
        install_outbox()
        watch_requests()
        if find_in_outbox not in OUTBOX_SEARCHES:
            OUTBOX_SEARCHES.append(find_in_outbox)
            OWNER_SEARCHES.append(find_owned)
        patch_celery()
        pre_migrate.connect(note_migration, sender=self)
        post_migrate.connect(note_migration, sender=self)
        checks.register(check_outbox_table)
        checks.register(check_tenant_outboxes)
        if "django_tenants" in sys.modules:
            request_started.connect(note_request_start)
