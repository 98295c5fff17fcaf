"""The commands of the replicated log, and their responses. Start with ``base.py``.

An entry is the CBOR array ``[format, time_ms, [command, ...]]``. A command is an array of its ``Op`` number followed by
its fields in order. ``format_version.py`` explains the entry's format.

The leader creates commands from requests and in its background services. The state machine validates them, and returns
any error as the command's response, which is the same on every node. Randomness is part of the command (``draw``), so
no node generates random numbers while it applies an entry.

Each field's annotation also holds its validator and error text, which ``decode.py`` reads once, at import.
``results.py`` describes the item layouts that responses use, such as SubmitItem.
"""

from tq.statemachine.commands.admin import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.api_keys import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.audit import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.base import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.bulk_jobs import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.durable_tasks import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.hooks import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.key_values import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.named_limits import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.schedules import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.tasks import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.workers import *  # noqa: F403 - the package is the registry
from tq.statemachine.commands.workflows import *  # noqa: F403 - the package is the registry
