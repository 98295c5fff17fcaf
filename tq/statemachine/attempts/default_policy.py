"""The retry policy of a task that gets none from its submitter, its declaration or its queue.

Such a task's spec has no policy, and the number of its attempts is only in its header. The spec and its content hash
therefore do not depend on the default, and a stored task keeps the attempts with which it was created.
"""

from typing import Any

from tq import limits
from tq.model.positions import GRANT_ATTEMPT, GRANT_SPEC
from tq.model.task_options import OMITTED_RETRY
from tq.model.task_spec import Option, Spec, encode, encode_with, options_of, parse
from tq.statemachine.log_formats import DEFAULT_POLICY_FORMAT
from tq.statemachine.queues.queue_settings import QueueSettingsIndex
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store.txn import ReadTxn


def count_attempts(spec: Spec, state_format: int) -> int:
    """Return the attempts of a new task. ``spec`` includes its queue's defaults."""
    is_default = spec.retry is OMITTED_RETRY and state_format >= DEFAULT_POLICY_FORMAT
    return limits.ATTEMPTS_DEFAULT if is_default else spec.retry.attempts_max


def has_default_policy(task: Task) -> bool:
    return task.attempts_max == limits.ATTEMPTS_DEFAULT and not task.flags & t.OWN_RETRY


def encode_in_format(spec: Spec, state_format: int) -> bytes:
    """Encode a spec that the state machine has derived. Earlier formats leave out a policy that was their default."""
    is_left_out = state_format < DEFAULT_POLICY_FORMAT and spec.retry == OMITTED_RETRY
    return encode(spec._replace(retry=OMITTED_RETRY) if is_left_out else spec)


def attach_policies(txn: ReadTxn, settings: QueueSettingsIndex, grants: list[Any], *, knows_default: bool) -> list[Any]:
    """Put each task's policy into its granted spec if the worker would assume another, and misjudge its last attempt.

    A first attempt can be the last only by a queue's policy, so most grants are not examined.
    """
    has_queue_policy = any(each.retry is not None for each in settings.with_defaults.values())
    positions = [at for at, grant in enumerate(grants) if has_queue_policy or grant[GRANT_ATTEMPT] > 1]
    if not positions:
        return grants
    grants = list(grants)  # The response is shared, so it must not be modified.
    for at in positions:
        raw = grants[at][GRANT_SPEC]
        if Option.RETRY in (numbers := options_of(raw)):
            continue
        spec = parse(raw)
        task = t.read_task(txn, spec.id)
        if task is None or (knows_default and has_default_policy(task)):
            continue
        backoff = spec.retry if task.effective_options is None else task.effective_options.retry
        spec = spec._replace(retry=backoff._replace(attempts_max=task.attempts_max))
        if len(encoded := encode_with(spec, {*numbers, Option.RETRY})) <= limits.SPEC_BYTES_MAX:
            grants[at] = list(grants[at])
            grants[at][GRANT_SPEC] = encoded
    return grants
