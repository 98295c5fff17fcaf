"""Client methods that pause, resume and configure queues."""

from typing import Any

from tq.client import decode
from tq.client.effects import Operation
from tq.client.models import QueueSettings
from tq.client.operations.base import BaseOperations
from tq.client.specs import Retry, encode_retry
from tq.client.validation import check_text, encode_option, normalize_rate, sanitize_text
from tq.model import rates
from tq.model.admin_options import QUEUE
from tq.model.task_options import Field
from tq.protocol import messages as m
from tq.util.units import Seconds

UNSET = sentinel("UNSET")
"""The marker for an omitted argument. None cannot serve, because it resets a setting to its default."""


class QueueOperations(BaseOperations):
    """The client methods that change queue settings."""

    def pause(
        self, queue: str, reason: str | None = None, *, by: str | None = None, timeout: Seconds | None = None
    ) -> Operation[QueueSettings]:
        """Pause a queue, so that none of its tasks start until you call ``resume``.

        Running tasks continue, and the queue still accepts submissions. Queued tasks can still expire.

        Args:
            queue: The queue name. The queue does not have to exist yet.
            reason: A note that ``explain`` and ``queues`` report, together with who paused the queue and when.
            by: The name to record as the author of the change. Defaults to ``user@host`` of this process.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            The queue's updated settings.
        """
        return self._set_queue(
            queue, {"paused": True, "reason": None if reason is None else sanitize_text("reason", reason)}, by, timeout
        )

    def resume(self, queue: str, *, by: str | None = None, timeout: Seconds | None = None) -> Operation[QueueSettings]:
        """Resume a paused queue. Idle workers receive its tasks immediately.

        Args:
            queue: The queue name.
            by: The name to record as the author of the change. Defaults to ``user@host`` of this process.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            The queue's updated settings.
        """
        return self._set_queue(queue, {"paused": False}, by, timeout)

    def set_queue(
        self,
        queue: str,
        *,
        max_length: int | UNSET | None = UNSET,
        timeout: Seconds | UNSET | None = UNSET,
        expires_in: Seconds | UNSET | None = UNSET,
        result_ttl: Seconds | UNSET | None = UNSET,
        retry: Retry | UNSET | None = UNSET,
        finished_keep: Seconds | UNSET | None = UNSET,
        dead_keep: Seconds | UNSET | None = UNSET,
        rate: str | UNSET | None = UNSET,
        concurrency: int | UNSET | None = UNSET,
        key_rate: str | UNSET | None = UNSET,
        key_concurrency: int | UNSET | None = UNSET,
        wait_max: Seconds | UNSET | None = UNSET,
        by: str | None = None,
        request_timeout: Seconds | None = None,
    ) -> Operation[QueueSettings]:
        """Change a queue's limits, retention periods and task defaults.

        Settings that you omit keep their values. Pass None to reset a setting to its default.

        ``timeout``, ``expires_in``, ``result_ttl`` and ``retry`` are defaults for the task options with the same names.
        They apply only to tasks that are submitted after this call. A task's own option takes precedence.

        Args:
            queue: The queue name. The queue does not have to exist yet.
            max_length: The maximum number of queued (waiting, scheduled or pending) tasks. Further submissions raise
                ``QueueFull``.
            timeout: The default time limit for each attempt, in seconds. This is not the request timeout.
            expires_in: The default number of seconds that a task may wait to start before it expires.
            result_ttl: The default number of seconds to keep a result.
            retry: The default retry policy.
            finished_keep: Seconds to retain completed, cancelled and expired tasks. Tasks that have already finished
                are not affected.
            dead_keep: Seconds to retain tasks in the dead-letter queue. Tasks that are already dead are not affected.
            rate: The maximum rate of task starts across all workers, such as ``"100/s"``, ``"5/m"`` or ``"1/10s"``. A
                burst of tasks can start together. By default, the burst size is the number of starts that the rate
                allows in 100 ms, and at least 1. For example, it is 10 for ``"100/s"``. That burst is part of the rate.
                Another size, as in ``"100/s burst 20"``, comes on top of it.
            concurrency: The maximum number of running tasks across all workers. Lowering it does not stop running
                tasks.
            key_rate: The default rate limit for tasks that share a ``rate_key``. Each key is limited separately. A
                task's ``rate`` option overrides this default for its key.
            key_concurrency: The default limit on running tasks that share a ``concurrency_key``. Each key is limited
                separately. A task's ``concurrency`` option overrides this default for its key.
            wait_max: Protects low-priority tasks from starvation. While any task has been ready for more than this many
                seconds, every tenth task that starts is the one that has waited longest, regardless of its priority.
            by: The name to record as the author of the change. Defaults to ``user@host`` of this process.
            request_timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            The queue's updated settings.

        Raises:
            InvalidRequest: A value is out of range.

        Example:
            ```python
            client.set_queue("mail", rate="100/s", concurrency=20, max_length=100_000)
            ```
        """
        settings: dict[str, Any] = {
            "max_length": max_length,
            "timeout": timeout,
            "expires_in": expires_in,
            "result_ttl": result_ttl,
            "retry": retry,
            "finished_keep": finished_keep,
            "dead_keep": dead_keep,
            "rate": rate,
            "concurrency": concurrency,
            "key_rate": key_rate,
            "key_concurrency": key_concurrency,
            "wait_max": wait_max,
        }
        changes = {
            field.wire_name: _encode_setting(field, settings[field.name])
            for field in QUEUE
            if settings[field.name] is not UNSET
        }
        return self._set_queue(queue, changes, by, request_timeout)

    def _set_queue(
        self, queue: str, changes: dict[str, Any], by: str | None, timeout: Seconds | None
    ) -> Operation[QueueSettings]:
        """Send changes that are already in the wire format, and return the queue's new settings."""
        operation_id = self.new_id()  # Lets the broker recognize a resent request.
        check_text("queue", queue)
        author = check_text("by", by or self.caller_name)
        reply = yield from self.request(
            lambda rid: m.SetQueue(rid, operation_id, queue, changes, author), m.SetQueueReply, timeout
        )
        return decode.queue_settings(reply.settings)


def _encode_setting(field: Field, value: Any) -> Any:
    """Validate a queue setting and convert it to the wire format. None resets the setting."""
    if value is None:
        return None
    if field.form is not None:  # The setting is a simple value, such as an integer or a duration.
        return encode_option(field, value)
    # The only other settings are the retry policy and rate limits.
    return encode_retry(value) if field.name == "retry" else str(rates.parse(field.name, normalize_rate(value)))
