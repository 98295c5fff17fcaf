"""``manage.py tq_outbox``, which relays tasks from the project's outbox to the brokers."""

from argparse import SUPPRESS, ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from tq.client.sync_client import Client
from tq.contrib.django.management.base import MaskingCommand
from tq.contrib.django.outbox_relay import DjangoDatabase, get_relay_target
from tq.contrib.outbox import Relay, admin
from tq.errors import TqError
from tq.protocol.addresses import is_embedded
lazy from tq.net.embedded.shared_broker import wait_for_start


class Command(MaskingCommand):
    """The ``tq_outbox`` command, which runs the outbox relay or manages the tasks that the brokers have rejected."""

    help = "Relay tasks from the outbox to the brokers. Runs until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        # Values are validated in `handle`: argparse would quote a misplaced database address with its password, and
        # `call_command` bypasses argparse for keyword arguments.
        add = parser.add_argument
        add("args", nargs="*", help=SUPPRESS)
        add("--database", metavar="ALIAS", help="The database with the outbox (default: the TQ_OUTBOX setting).")
        add("--backend", metavar="ALIAS", default="default", help="The TASKS backend to send to (default: default).")
        add("--brokers", metavar="HOST:PORT,...", help="Send to these brokers instead of the backend's or TQ_BROKERS.")
        add("--once", action="store_true", help="Send the waiting tasks and exit.")
        add("--status", action="store_true", help="Show waiting and rejected tasks and exit.")
        add("--retry", metavar="ROW|all", help="Queue a rejected task for sending again and exit.")
        add("--drop", metavar="ROW|all", help="Delete a rejected task and exit.")
        add("--adopt", action="store_true", help="Take over the rows of the cluster that had these addresses and exit.")
        add("--log-level", metavar="LEVEL", default="info", help="debug, info, warning or error (default: info).")
        add("--log-format", metavar="text|json", default="text", help="The log format (default: text).")

    def handle(self, *args: Any, **options: Any) -> None:
        if args:
            raise CommandError("tq_outbox takes no positional arguments. Select a database with `--database ALIAS`")
        try:
            self._handle(options)
        except TqError as error:
            raise CommandError(error.message) from error

    def _handle(self, options: dict[str, Any]) -> None:
        # Each option selects one rejected row of the outbox table, or all of them. It is None if it was not given.
        retry, drop = (
            admin.parse_row_option(f"--{name}", None if options[name] is None else str(options[name]))
            for name in ("retry", "drop")
        )
        actions = {"--once": options["once"], "--status": options["status"], "--adopt": options["adopt"]}
        actions |= {"--retry": retry is not None, "--drop": drop is not None}
        admin.check_options(actions, options["log_level"], options["log_format"])
        database = DjangoDatabase(options["database"])
        target = get_relay_target(options["backend"])
        if options["brokers"] is not None:
            target = Client(options["brokers"])
        if options["status"]:
            self.stdout.write(admin.read_status(database).format())
        elif retry is not None:
            self.stdout.write(f"rows queued for sending: {admin.retry(database, retry)}")
        elif drop is not None:
            self.stdout.write(f"rows deleted: {admin.drop(database, drop)}")
        elif options["adopt"]:
            self.stdout.write(admin.adopt(database, target if isinstance(target, Client) else target.client))
        elif options["once"]:
            _wait_for_embedded_broker(target if isinstance(target, Client) else target.client)
            Relay(database, target).send()
        else:
            admin.serve(Relay(database, target), options["log_level"], options["log_format"])


def _wait_for_embedded_broker(client: object) -> None:
    """Let a stopped queue's broker start, which can take longer than the relay's timeout."""
    if isinstance(client, Client) and is_embedded(address := client.known_addresses[0][0]):
        wait_for_start(address)
