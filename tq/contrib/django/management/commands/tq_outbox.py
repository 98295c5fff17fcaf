"""``manage.py tq_outbox``: send what this project has submitted in its transactions."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS

from tq.client.blocking import Client
from tq.contrib.django.outbox import alias_here
from tq.contrib.django.outbox_relay import DjangoDatabase, client_of
from tq.contrib.outbox import Relay, desk
from tq.errors import TqError
from tq.logs import FORMATS, LEVELS


class Command(BaseCommand):  # type: ignore[misc]
    help = "Send the tasks that wait in the outbox to the brokers, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--database", metavar="ALIAS", help="Which one has the outbox (default: the setting TQ_OUTBOX).")
        add("--backend", metavar="ALIAS", default="default", help="Whose brokers: of TASKS (default: %(default)s).")
        add("--brokers", metavar="HOST:PORT,...", help="Instead of those of the backend (default without: TQ_BROKERS).")
        add("--once", action="store_true", help="Send what is there, and end.")
        add("--status", action="store_true", help="Show what waits and what was refused, and end.")
        add("--retry", metavar="ROW|all", type=desk.row, help="Let a refused task be sent again, and end.")
        add("--drop", metavar="ROW|all", type=desk.row, help="Remove a refused task, and end.")
        add("--log-level", metavar="LEVEL", choices=tuple(LEVELS), default="info", help="default: %(default)s")
        add("--log-format", choices=FORMATS, default="text", help="default: %(default)s")

    def handle(self, *args: Any, **options: Any) -> None:
        database = DjangoDatabase(options["database"] or alias_here() or DEFAULT_DB_ALIAS)
        try:
            if options["status"]:
                self.stdout.write(desk.report(database).text())
            elif options["retry"] is not None:
                self.stdout.write(f"to be sent again: {desk.retry(database, options['retry'])}")
            elif options["drop"] is not None:
                self.stdout.write(f"removed: {desk.drop(database, options['drop'])}")
            else:
                relay = Relay(
                    database, Client(options["brokers"]) if options["brokers"] else client_of(options["backend"])
                )
                if options["once"]:
                    relay.send()
                else:
                    desk.serve(relay, options["log_level"], options["log_format"])
        except TqError as error:
            raise CommandError(error.message) from error
