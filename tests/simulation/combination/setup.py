"""The settings that a circumstance can change."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Release:
    """One version of the program's code."""

    has_operations: bool = True
    amount: str = "1.50"
    has_new_defaults: bool = False


@dataclass(frozen=True)
class Setup:
    """The conditions of a run. The defaults describe the plain run.

    Attributes:
        around: Runs one operation, for example inside a timeout.
        branches: Runs several operations concurrently.
        generations: How often the operations run, with continue-as-new in between.
        continuation: Makes the call that continues as new, instead of the task function.
        failure: The error that the task raises directly after the operations. A retry does not raise it again.
        bug: Where the task raises an error that matches its ``pause_on``. The next try does not raise it again.
        is_replayed: Whether the task is suspended after the operations, so that it has to replay them.
        releases: The first version of the code, and the version that is deployed during that suspension.
        resolution: Called with the driver whenever the task is paused.
        interruptions: Each is called with the driver at one event of a run. Every event has its turn.
    """

    broker: Literal["simulated", "real"] = "simulated"
    host: Literal["worker", "blocking", "asyncio", "uvloop"] = "worker"  # What runs a real broker's tasks.
    runtime: Literal["def", "trio", "asyncio"] = "def"
    decorator: Literal["durable_task", "task"] = "durable_task"
    is_checked: bool = True
    waits_for_cleanup: bool = True
    has_first_step: bool = True
    has_slow_children: bool = False
    around: Callable | None = None
    branches: Callable | None = None
    app_codec: type | None = None
    task_codec: type | None = None
    child_codec: type | None = None
    has_second_app: bool = False
    has_restricted_key: bool = False
    has_hook: bool = False
    has_outbox: bool = False
    stores_log: bool = False
    generations: int = 1
    continuation: Callable | None = None
    failure: type[Exception] | None = None
    bug: Literal["function", "step", "replay"] | None = None
    is_replayed: bool = False
    releases: tuple[Release, ...] = (Release(),)
    resolution: Callable | None = None
    crashes: bool = False
    has_short_retention: bool = False
    interruptions: tuple[Callable, ...] = ()
    final_state: Literal["completed", "cancelled", "dead"] = "completed"
