"""Warns about a declared ``result_ttl`` that the broker cuts short, because it purges the whole task earlier."""

from typing import Any, Final

from tq import limits
from tq.model.manifest import Manifest
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.util.shell_quote import command
from tq.util.units import format_rough_duration

SHORT_RETENTION_EVENT: Final = "result_ttl is longer than the queue keeps finished tasks"


class RetentionChecker:
    """Compares each declared ``result_ttl`` with the retention of the task's queue.

    The core sends the query with each registration until one is answered.
    """

    def __init__(self, manifest: Manifest) -> None:
        declared = [parse(task.options) for task in manifest.tasks if task.options is not None]
        self._unchecked = [spec for spec in declared if spec.result_ttl_ms != limits.RESULT_TTL_MS_DEFAULT]
        self._default_keep_ms: int | None = None  # A node without a cluster does not report it.
        self._rid = 0

    def __bool__(self) -> bool:
        return bool(self._unchecked)

    def on_connected(self, hello: m.HelloReply) -> None:
        self._default_keep_ms = hello.limits.get("finished_keep_ms")

    def create_request(self, rid: int) -> m.Queues:
        self._rid = rid
        return m.Queues(rid)

    def on_reply(self, reply: m.QueuesReply) -> list[dict[str, Any]]:
        """Return the log fields of a warning for each queue that purges tasks before their results expire."""
        if reply.rid != self._rid:
            return []
        own_keep_ms = {queue["name"]: queue["settings"].get("finished_keep_ms") for queue in reply.queues}
        unchecked, self._unchecked = self._unchecked, []
        warnings = []
        for queue in sorted({spec.queue for spec in unchecked}):
            if (keep_ms := own_keep_ms.get(queue)) is None and (keep_ms := self._default_keep_ms) is None:
                continue
            if cut := [spec for spec in unchecked if spec.queue == queue and spec.result_ttl_ms > keep_ms]:
                needed = f"{-(-max(spec.result_ttl_ms for spec in cut) // 1000)}s"
                hint = (
                    f"a result is deleted with its task after {format_rough_duration(keep_ms / 1000)}. To keep it, run "
                    f"`{command('tq queues set {} --keep-finished {}', queue, needed)}`"
                )
                warnings.append({"queue": queue, "types": [spec.type for spec in cut], "hint": hint})
        return warnings
