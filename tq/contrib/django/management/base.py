"""The base class of tq's management commands."""

import sys
from typing import Any

from django.core.management.base import BaseCommand

from tq.protocol.addresses import warn_about_visible_key
from tq.util.redact import create_argument_mask


class MaskingCommand(BaseCommand):  # type: ignore[misc]
    """A command whose errors do not show the password of a URL that was typed in the wrong place."""

    def run_from_argv(self, argv: list[str]) -> None:
        # argparse writes its errors to `sys.stderr` itself, and Django writes the others through the same object.
        stream, write, mask = sys.stderr, sys.stderr.write, create_argument_mask(argv)
        stream.write = lambda text: write(mask(text))  # type: ignore[method-assign]
        try:
            super().run_from_argv(argv)
        finally:
            stream.write = write  # type: ignore[method-assign]

    def execute(self, *args: Any, **options: Any) -> Any:
        brokers = options.get("brokers")
        if isinstance(brokers, str) and any(brokers in argument for argument in sys.argv):  # Not from `call_command`.
            warn_about_visible_key(brokers, self.stderr.write)
        return super().execute(*args, **options)
