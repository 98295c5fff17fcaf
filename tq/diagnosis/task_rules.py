"""The wording of ``tq explain``: a sentence for each clause that the state machine finds, and the advice for a task.

Brokers write the sentence, so that every client and API can show it. Clients choose the advice (``tasks.py``) from the
facts, because it depends on how they are run. ``templates.py`` describes the formats. The text is for users, so it has
public option names such as ``expires_in``.
"""

from collections.abc import Iterable
from typing import Final

from tq.diagnosis.findings import Remedy
from tq.diagnosis.templates import fill
from tq.model.explain_facts import LAST_ERROR, Clause, WireFacts


def write_explanation(clauses: Iterable[Clause], facts: WireFacts) -> str:
    """Return the sentence of an explanation. If it quotes an error, add the part before that to ``facts``."""
    parts: list[str] = []
    for clause in clauses:
        if clause.code == LAST_ERROR:
            facts["summary"] = "; ".join(parts)
        parts.append(_to_text(clause))
    return "; ".join(parts)


def _to_text(value: object) -> str:
    return fill(SENTENCES[value.code], value.fields, _to_text) if isinstance(value, Clause) else str(value)


_HIDDEN: Final = "that this API key cannot access"
_PLAN: Final = "waiting: the broker has created {created} of the {total} parts of its returned workflow"
_REJECTED: Final = "a retry would be rejected, because"

SENTENCES: Final = {
    # Phrases within other clauses
    "attempt": "attempt {number} of {total}",
    "due": "due {left:now|in {left:ms}}",
    "lane": "of type {type!r} in queue {queue!r}",
    "need": "{is_group:task|group} {id} to {condition:succeed|fail|finish}",
    "slots": "{used:,} of {total:#slot} in use",
    "unmet": "it needed {need}, but that dependency is {state}",
    "name.task": "{id:another task|task {id}}",
    "name.queue_slots": "the queue's concurrency limit of {slots:,}",
    "name.queue_rate": "the queue's rate limit of {rate}",
    "name.key_slots": "the concurrency limit of {slots:,} for key {key!r}",
    "name.key_rate": "the rate limit of {rate} for key {key!r}",
    "name.limit": "limit {name!r}{key:| with key {key!r}}",
    "name.hidden_limit": "a limit that this API key may not see",
    "feature.inputs": "receiving results from other tasks",
    "feature.steps": "resuming from stored steps",
    "feature.durable": "replaying durable tasks",
    "feature.limits": "named limits",
    "while_running": "while {attempt} was running on {worker}",
    "while_delegating": "while it was waiting for the workflow that it returned",
    "while_suspended": "while it was waiting to continue",
    "after_attempts": "after {number} of {total:#attempt}",
    "before_due": "before it was due",
    "before_start": "before it started",
    # Waiting tasks
    "paused": "paused: {message}; it is tried again in {left:ms}",
    "paused.until_deploy": "paused: {message}; it is tried again when a worker for its type starts",
    "waiting.as_promise": "waiting: this promise was created {age:ms} ago and is not completed yet",
    "waiting.asleep": "waiting: {is_backoff:sleeping for another|it resumes in} {left:ms}",
    "waiting.timeout": "it resumes in {left:ms} at the latest",
    "waiting.for_signal": "waiting for signal {signals!r:join or }{others:|, and {others}}",
    "waiting.for_dependency": "waiting for {need} (it is {state}){more:|, and for {more} more}",
    "waiting.for_promise": (
        "waiting for promise {id} ({type!r} in queue {queue!r}, created {age:ms} ago){more:|, and for {more} more}"
    ),
    "waiting.for_hidden": f"waiting for a task {_HIDDEN}",
    "waiting.for_broker": (
        "waiting: its dependencies have finished, and the broker is updating their dependents ({ahead} ahead of it)"
    ),
    "waiting.for_order_turn": (
        "waiting: it retries its workflow once the earlier tasks with its order key have finished"
    ),
    "waiting.for_stopping_parts": "waiting: it retries its workflow once the cancelled parts have stopped",
    "waiting.for_plan": _PLAN,
    "waiting.for_plan_room": _PLAN + ", and the next one needs room in {queues:a queue|queue {queues!r:join and }}",
    "waiting.for_cleanup": "waiting: cleaning up before it becomes {state}{others:|, and {others}}",
    # Scheduled tasks
    "scheduled.after_lease": "scheduled: its interrupted attempt may still be running a step; {due}",
    "scheduled": "scheduled: its start was delayed on request; {due}",
    "scheduled.for_retry": "scheduled: {attempt} {is_timeout:failed|timed out} and will be retried; {due}",
    "scheduled.snoozed": (
        "scheduled: snoozed by its handler, or postponed for a worker with a different version of the code; {due}"
    ),
    "scheduled.bad_arguments": "scheduled: postponed, because its arguments do not match the worker's code; {due}",
    "scheduled.after_crash": "scheduled: its child process crashed, and it will run again; {due}",
    "scheduled.as_suspect": (
        "scheduled: it has lost its worker {crashes} times, but another task on that worker may be the cause; such "
        "tasks run again one at a time, and it is waiting for its turn"
    ),
    "scheduled.after_own_attempt": "scheduled: waiting for its previous attempt",
    "scheduled.after_predecessor": "scheduled: {predecessor}; this task starts afterwards",
    "predecessor": "{task} had the same unique key or schedule",
    "predecessor.cleaning_up": "{task} had the same unique key, and is still cleaning up",
    "predecessor.stopping": "{task} had the same unique key, and is still stopping after its cancellation",
    "ends_before_due": "it will not start, because its `{option}` ends before then",
    # Pending tasks
    "pending": "pending: {cause}",
    "pending.for_fallback": "pending for a fallback worker, because the current code cannot run it: {cause}",
    "next": "the next task {lane}",
    "queued": "queued behind {is_more:|more than }{ahead:#task} {lane}",
    "batch_filling": (
        "waiting for its batch to fill ({count:,} of {size:#item}); the batch is ready in {left:ms} at the latest"
    ),
    "no_worker": "no connected worker runs type {type!r} from queue {queue!r}",
    "declared_queue": "its code declares queue {queue!r}",
    "similar_type": "a worker runs {type!r}, which may be the same task under another module name",
    "workers_outdated": "no connected worker for type {type!r} supports {features:join and }; upgrade tq on a worker",
    "workers_draining": (
        "every worker that can run type {type!r} from queue {queue!r} is draining (shutting down) and takes no new "
        "tasks: {names:join, }"
    ),
    "queue.paused": "queue {queue!r} was paused by {by} {age:ms} ago{reason:|: {reason}}",
    "queue.full": "queue {queue!r} is full ({length:,} of {most:#task}) and rejects new submissions",
    "queue.slots_full": "concurrency limit reached for queue {queue!r}: {slots}",
    "queue.rate_reached": "rate limit of {rate} reached for queue {queue!r}; the next task can start in {left:ms}",
    "key.order": "blocked by order key {key!r}{state:| until task {id} finishes (it is {state})}",
    "key.slots_full": "concurrency limit reached for key {key!r}: {slots}{id:| (for example by task {id})}",
    "key.rate_reached": "rate limit of {rate} reached for key {key!r}; the next task can start in {left:ms}",
    "key.behind": "queued behind other tasks that need a limit with the same key",
    "limit.wait": "{step:|step {step!r} is }waiting for {limit}{status}",
    "limit.hidden_wait": "waiting for a limit that this API key may not see",
    "limit.paused": ", which is paused",
    "limit.slots": " ({slots})",
    "limit.value": " ({kind} of {value})",
    "limit.reopens": "it reopens in {left:ms}",
    "limit.outranked": "other tasks that need the limit come first",
    "limit.error": "a call paused it after {error}",
    "limit.holder": "task {id} holds a slot",
    "limit.nearly_used": "{limit} is open now, but earlier tasks will use it up",
    "limit.open": (
        "{step:it|resuming at step {step!r}} needs a free worker and {is_one:limits|limit} {names!r:join and }, which "
        "{is_one:are|is} open now"
    ),
    "overrun": (
        "the handler {type!r} of {id:an earlier attempt|task {id}} is still running on worker {worker!r}, although its "
        "attempt ended {age:ms} ago, and keeps its keys and limits until it returns or that worker restarts"
    ),
    "overrun.hidden": "the handler of another task did not stop when its attempt ended, and keeps its keys and limits",
    # Running tasks
    "running": "running on {worker} for {elapsed:ms} ({attempt})",
    "running.cancelled": "cancellation was requested, and the grace period ends in {left:ms}",
    "running.disconnected": "that worker has disconnected, and its attempt ends unless it reconnects in time",
    # Finished tasks
    "completed": "completed by {worker} in attempt {attempt}",
    "completed.as_promise": "completed: {worker} completed this promise",
    "cancelled": "cancelled {progress}",
    "cancelled.replaced": "cancelled: replaced by task {id}, which has the same debounce key",
    "superseded": "the newer task {id} has replaced it, because both have the same unique key",
    "withdrawn": "it was cancelled on its own, so a retry of its workflow or group leaves it",
    "expired": "expired: no worker started it within its `expires_in` time",
    "expired.before_due": "expired: its `expires_in` time, which includes its delay, ended before it was due",
    "expired.as_promise": "expired: this promise was not completed within its `expires_in` time",
    "skipped": "skipped",
    "skipped.by_failure": "skipped: {unmet}; retrying the dependency also restores this task",
    "skipped.by_purged": "skipped: {unmet}; it has been deleted, so this task cannot be retried",
    "skipped.by_hidden": f"skipped: it depends on a task {_HIDDEN}",
    "skipped.unneeded": "skipped as unnecessary: {unmet}",
    "dead.exhausted": "dead: {attempts:|its only attempt|all {attempts} attempts} failed",
    "dead.before_next_run": "dead: attempt {attempt} failed, and its schedule's next run was due before the retry",
    "dead.permanent": "dead: attempt {attempt} failed and will not be retried{reason:|: {reason}}",
    "dead.futile": "dead: attempt {attempt} failed, and another attempt would fail in the same way{reason:|: {reason}}",
    "dead.as_promise": "dead: this promise was completed with an error",
    "dead.poison": "dead: the worker running it crashed or lost its lease {crashes:0 times|once|{crashes} times}",
    "dead.stranded": "dead: its schedule has changed, and no connected worker could run it before the next run was due",
    "dead.unmet": "dead: it was waiting for a task that did not complete",
    "dead.deadline": "dead: its deadline passed {progress}",
    # What a retry would do
    "retry.key_held": "{task} now holds its unique key, so a retry would run alongside that task",
    "retry.overtaken": "a later task with its order key has overtaken it, so a retry could overwrite newer data",
    "retry.awaits_overtaken": _REJECTED
    + " it would wait for {task}, which a task with the same order key has overtaken",
    "retry.part_overtaken": _REJECTED + " a later task with the order key of {task} has overtaken that task",
    "retry.part_withdrawn": _REJECTED + " {task} was cancelled on its own",
    "retry.would_repeat": _REJECTED + " a part of a returned workflow was purged or compensated",
    "retry.already_started": "a retry would fail in the same way",
    "retry.failures_purged": _REJECTED + " the group members that have failed were purged",
    "replayed_error": (
        "that error is recorded, because the task continued after it, so retries replay it without calling the step. "
        "`tq run-again` calls it with a new `step_id`. To retry such a step in future tasks, use `@step(retry=...)`"
    ),
    # Cleanup and compensation
    "cleanup": "its cleanup {has_failed:is|has} {status}{detail:| (task {id} {detail})}",
    "cleanup.ended": "is {state}",
    "cleanup.in_backoff": "has failed, and is waiting for a retry",
    "cleanup.limit_paused": "needs a paused limit",
    "cleanup.no_worker": "has no worker",
    "cleanup.not_compensated": "is not compensated yet",
    "cleanup.not_reached": "is still running code outside its steps",
    "cleanup.not_unwound": "could not finish the steps in its `finally` and `with` blocks",
    "cleanup.paused": "is paused",
    "cleanup.queue_paused": "is in a paused queue",
    "cleanup.rejected": "has a rejected compensation",
    "cleanup.partly_checked": "only {count:,} of its children and compensations were checked",
    "cleanup.unsupported": "`wait_for_cleanup` had no effect, because the cluster's upgrade was not complete",
    "unwinding": "it runs only the steps in its open `finally` and `with` blocks, and then becomes {state}",
    "unwinding.ran": "steps in its `finally` or `with` blocks have run",
    "unwinding.skipped": "any steps in its open `finally` and `with` blocks were skipped",
    "unwinding.error": "the cleanup's last error was {error}",
    "unfinished_child": "it has a child that is still {state}, {type!r} (task {id}){more:|, and {more:,} more}",
    "run_again": "it was run again as task {id}, which took over its steps",
    "compensation": "compensation of its steps has {has_ended:started|ended}{blocked:|, but {blocked}}",
    "compensation.scheduled": "its steps will be compensated in {left:ms} unless you retry it",
    "compensation.held": "compensation starts in {left:ms}, because interrupted work may still take effect",
    "compensation.by_parent": "its parent{id:| (task {id})} has started to compensate it",
    "compensation.wait": "the next compensation, {type!r}, is waiting for capacity in queue {queue!r}",
    "compensation.hidden_wait": "the next compensation is waiting for capacity in its queue",
    "compensation.queue_full": (
        "the next compensation, {type!r}, is blocked because queue {queue!r} is full ({length:,} of {most:#task})"
    ),
    "compensation.failed": (
        "the compensation {type!r} (task {id}) is {state}, so {step:its step|step {step!r}} is not undone"
        "{more:| ({more} more did not complete)}"
    ),
    "compensation.hidden_failure": f"a compensation {_HIDDEN} did not complete, so its step is not undone",
    "compensation.rejected": (
        "the compensation {type!r} was rejected and will not run: {message}{more:| ({more} more rejected)}"
    ),
    # Tasks in several states
    LAST_ERROR: "last error: {error}",
    "snooze_error": "it was snoozed after {error}",
    "failing_step": "step `{name}` is being retried, because try {tries} failed with {error}",
    "paused_earlier": "it is being tried again after a pause: {message}",
    "shared_key": "task {id} has the same unique key, because a manual retry does not check it",
    "unread_signals": "its mailbox has {count:#unread signal}",
    "hook": "its hook {type!r} (task {id}) is {state}",
    "long_history": (
        "its step history has {count:,} records, and the task fails when it exceeds {most:,}, so call "
        "`continue_as_new()` in long loops"
    ),
    "repeated_steps": (
        "`{names:join`, `}` may have run again, because a replay did not match a stored result. Give the step a `key`, "
        "and use `@app.durable_task`, which pauses instead"
    ),
    # Groups
    "group.running": "running: {ended:,} of {total:#member} finished{failed:|, {failed:,} of them unsuccessfully}",
    "group.waiting": "waiting for {id}, which is {state}",
    "group.open": "the group is still open, and fails in {left_s} s unless it is closed or gets new members",
    "group.completed": "completed: {total:,} of {total:#member} succeeded",
    "group.empty": "completed: the group has no members",
    "group.cancelled": "cancelled: {completed:,} of {total:#member} completed",
    "group.abandoned": (
        "dead: the group was left open for too long without new members; retry it to finish with the members it has"
    ),
    "group.dead": "dead: {failed:,} of {total:#member} did not complete",
    "group.first_failure": "the first failure is {id}, which is {state}",
    "group.retryable": "retrying the group reruns them",
    "group.failures_purged": "they have been deleted, so the group cannot be retried",
    "group.mirror": "it lists the members of group {id} in another order",
}
"""The wording of each clause, by its code."""

_BLOCKED: Final = "adding workers will not help, because a limit is blocking this task. It can start"
_CANCEL: Final = "To cancel it, run `tq cancel {id}`"
_CONTINUES: Final = "then continues automatically, or now with `tq resolve {id} retry`"

ADVICE: Final = {
    # Fixes for a task that has not started
    "queue_paused": Remedy("resume the queue to let this task start", "tq queues resume {queue}"),
    "no_worker": Remedy(
        "start a worker that has a handler for {type}",
        "tq worker MODULE --queues {queue}",
        Remedy("start or restart the application, which must import {type} and serve the queue {queue}"),
    ),
    "backlog": Remedy(
        "to run more tasks concurrently, add workers or raise their concurrency",
        "tq worker MODULE --concurrency N",
        Remedy("to run more tasks concurrently, raise the application's `concurrency`"),
    ),
    "limit.concurrency_key": Remedy(f"{_BLOCKED} when a running task with the same concurrency key finishes"),
    "limit.order_key": Remedy(f"{_BLOCKED} when the earlier tasks with the same order key have finished"),
    "limit.rate_key": Remedy(f"{_BLOCKED} when the rate limit of its key allows"),
    "limit.named": Remedy(_BLOCKED + " when the limit {name} allows", "tq limits show {name}"),
    "limit.named_key": Remedy(_BLOCKED + " when the limit {name} allows", "tq limits show {name} --key {key}"),
    "limit.concurrency": Remedy(
        f"{_BLOCKED} when a running task of the queue finishes, or when you raise the concurrency limit",
        "tq queues set {queue} --concurrency N",
    ),
    "limit.rate": Remedy(
        f"{_BLOCKED} when the queue's rate limit allows, or when you raise that limit",
        "tq queues set {queue} --rate RATE",
    ),
    "limit.same_keys": Remedy(f"{_BLOCKED} after the earlier tasks with the same keys"),
    "limit.holder": Remedy(command="tq explain {holder}"),
    "ends_before_due": Remedy("`expires_in` and `deadline` include delays, so submit the task with a longer limit"),
    "bad_arguments": Remedy(
        "correct the submitter's arguments, and run the task again. It fails once one worker process has rejected it "
        "for five minutes, or for a day if it has an unknown parameter or field"
    ),
    "no_celery_worker": Remedy("start a Celery worker that has this task. Otherwise, the task fails in a few minutes"),
    "snoozed": Remedy("a snooze uses no attempt, so it repeats until the cause of this error is gone"),
    # Fixes for a task that has failed
    "dead.poison": Remedy(
        "the task may be crashing its process or running out of memory. Check its last log lines and the worker log"
    ),
    "dead.deadline": Remedy(
        "the task missed the deadline that was set at submission. Retrying it restarts the deadline"
    ),
    "dead.permanent": Remedy("the error is permanent, so fix its cause before you retry the task"),
    "dead.futile": Remedy("fix the cause of the error, then retry the task. It resumes where it stopped"),
    "dead.stranded": Remedy("if its work is still needed, start a worker of its release before you retry the task"),
    "dead.unmet": Remedy("a dependency did not complete. Retrying this task also retries that dependency"),
    "chord": Remedy(
        "if this task's Celery chord has already failed, a retry does not start its body, {body}. Send the chord "
        "again, or retry its members and then call the body with their results. To list the members",
        "tq list --payload {group}",
    ),
    "replayed_error": Remedy(
        "a retry would replay the error. Check that the failed step has had no effect, because a rerun gives it a new "
        "`step_id`. Then continue with `tq run-again {id} --from STEP`"
    ),
    "overtaken": Remedy(
        "if the task may run after the later tasks with its order key, retry it out of order",
        "tq retry --out-of-order {id}",
    ),
    # Fixes for a retry that would be rejected, by the code of its error
    "rejected.retry_awaits_overtaken": Remedy(
        "if the awaited task may run after the later tasks with its order key, retry it out of order before this task",
        "tq retry --out-of-order {part}",
    ),
    "rejected.retry_of_overtaken": Remedy(
        "if the failed part may run after the later tasks with its order key, retry it out of order",
        "tq retry --out-of-order {part}",
    ),
    "rejected.retry_of_withdrawn": Remedy("to run the cancelled part anyway, retry it", "tq retry {part}"),
    "rejected.retry_would_repeat": Remedy("to start the returned workflow over, rerun its task", "tq run-again {part}"),
    "rejected.workflow_already_started": Remedy(
        "check which calls of its workflow have run. If all of them may run again, rerun the task",
        "tq run-again {part}",
    ),
    "rejected": Remedy("a retry cannot complete it, so submit it again"),
    # Fixes for a cleanup
    "undone_by_parent": Remedy("nothing would undo a retry, so run the parent as a new task with `tq run-again ID`"),
    "undo_rejected": Remedy("the compensation {undo} could not be submitted, so undo its step manually"),
    "undo_failed": Remedy("fix the cause, then retry the compensation {undo}", "tq retry {part}"),
    "cleanup.stuck": Remedy("see why the cleanup is stuck", "tq explain {cleanup_task}"),
    "cleanup.skip": Remedy("to skip that part of the cleanup, cancel its task", "tq cancel {cleanup_task}"),
    "unwinding.skip": Remedy(
        "to let the task finish without the steps in its `finally` and `with` blocks, skip them",
        "tq cancel --skip-cleanup {unwinding_task}",
    ),
    "unwinding.failed": Remedy(
        "see which steps in `finally` and `with` are missing, and clean up by hand", "tq status {unwinding_task}"
    ),
    "cleanup.failed": Remedy("see why the cleanup has failed", "tq explain {cleanup_task}"),
    "unfinished_child": Remedy(
        "the child {child} is still {child_state}. Cancel it if it is no longer needed", "tq cancel {part}"
    ),
    # Next steps on the command line, for which the web UI has buttons and links
    "traceback": Remedy("run `tq status {id} -v` to see the traceback"),
    "scheduled": Remedy(f"the task starts automatically when it is due. {_CANCEL}"),
    "promise": Remedy("complete this promise with `tq complete {id} JSON`"),
    "awaited_promise": Remedy(
        "complete the promise with `tq complete {question} JSON`. To see its details, run `tq explain {question}`"
    ),
    "cleaning_up": Remedy("the task finishes when its cleanup ends. Wait for that with `tq status {id} --watch`"),
    "asleep": Remedy(f"the task resumes automatically and uses no worker while it sleeps. {_CANCEL}"),
    "waiting": Remedy(f"the task continues when its dependencies have finished. {_CANCEL}"),
    "pending": Remedy(
        "the task starts as soon as a worker has a free slot. Run `tq workers` to see whether all workers are busy",
        embedded=Remedy("the task starts as soon as the application has a free slot"),
    ),
    "list_workers": Remedy("run `tq workers` to list the connected workers with their task types and queues"),
    "watch_queue": Remedy(
        "check whether the queue is shrinking with `tq queue-depth --watch`, and whether all workers are busy with "
        "`tq workers`"
    ),
    "running": Remedy(
        "wait for the task to finish with `tq status {id} --watch`, or ask it to stop with `tq cancel {id}`"
    ),
    "cancelling": Remedy(
        "the task was asked to stop. If it is still running after the grace period, it is forcibly cancelled"
    ),
    "completed": Remedy("run `tq status {id}` to see the result"),
    "run_again": Remedy("the task was rerun as a new task. Check that task with `tq explain {run_again_by}`"),
    "unwound": Remedy(
        "the task cannot be retried because it has cleaned up. Run it as a new task with `tq run-again {id}`"
    ),
    "undone": Remedy(
        "the task cannot be retried because its steps were compensated. Run it as a new task with `tq run-again {id}`"
    ),
    "key_held": Remedy("another task holds the unique key. Unless both may run, cancel that task before a retry"),
    "dead": Remedy("retry the task with `tq retry {id}`, which resets its attempt count"),
    "skipped": Remedy("to run the task anyway, submit it again without its dependencies"),
    "skipped.unmet": Remedy(
        "retry the dependency with `tq retry {part}`, which also retries the tasks that were skipped because of it"
    ),
    "stopped": Remedy("to run the task anyway, use `tq retry {id}`"),
    "failed_owner": Remedy(
        "task {owner} has returned this workflow, and stays {state} if you retry only a step. Retry it with "
        "`tq retry --workflow {step}`"
    ),
    "group.unfinished_member": Remedy("run `tq explain {part}` to check the first unfinished member"),
    "group.failed_member": Remedy("run `tq explain {part}` to check the first member that did not complete"),
    "group.running": Remedy("to cancel all members, run `tq cancel {id}`"),
    "group.failed": Remedy(
        "run `tq retry {id}` to retry the members that did not complete, followed by the tasks that depend on the group"
    ),
    # Next steps for a paused durable task
    "pause.fallback": Remedy(
        "if a deploy or a rollback has caused this, start a worker of the outgoing release with `tq worker MODULE "
        "--fallback`. The task then finishes on that release"
    ),
    "pause.fallback_failed": Remedy("the fallback worker {worker} could not continue the task: {mismatch}"),
    "pause.fallback_running": Remedy(
        "check the log of the fallback worker {worker}. It can only help if it runs the release that began the task"
    ),
    "pause.error": Remedy(f"the worker's log has the error's traceback. Deploy a fix. The task {_CONTINUES}"),
    "pause.give_up": Remedy("to give up and run the compensations, use `tq cancel {id}`"),
    "pause.changed_value": Remedy(f"deploy that change. The task {_CONTINUES}"),
    "pause.accept_value": Remedy(
        "to continue with the value that the task would receive now, use `tq resolve {id} skip`"
    ),
    "pause.wait": Remedy(f"deploy it as a durable task. It {_CONTINUES}"),
    "pause.skip_wait": Remedy("if you remove the wait instead, continue the task with `tq resolve {id} skip`"),
    "pause.unreadable": Remedy(
        "the worker's log has the codec's error. Repair the codec, or deploy a type that accepts the value. The task "
        + _CONTINUES
    ),
    "pause.skip_input": Remedy(
        "if the value is invalid, give it up with `tq resolve {id} skip`. A signal is then discarded, and a wait for a "
        "result raises the error"
    ),
    "pause.rerun_step": Remedy(
        "to run the step again instead, cancel the task and use `tq run-again {id} --from STEP`"
    ),
    "pause.mismatch": Remedy(f"or deploy code that matches the history. The task {_CONTINUES}"),
    "pause.replay": Remedy(
        "to see the arguments of the held calls, run `tq replay MODULE {id}` with the deployed code"
    ),
    "pause.use_recorded": Remedy(
        "if the arguments, key or name of {recorded} changed, reuse its result with "
        "`tq resolve {id} use-recorded{has_choice:| --call STEP}`"
    ),
    "pause.run_new": Remedy(
        "if {held:join or } is a new step, run it with `tq resolve {id} run-new{has_choice:| --call STEP}`"
    ),
    "pause.unstable_arguments": Remedy(
        "arguments also change if their class loses a field that was set, or if a default such as "
        "`default_factory=uuid4` is generated on each replay. Create such values in a step"
    ),
    "pause.skip": Remedy("if {recorded} was removed, ignore its record with `tq resolve {id} skip`"),
    "pause.all": Remedy("add `--all` to resolve every task that has the same divergence"),
}
"""The advice for a task or group. Its fields are the facts of the explanation, and those that ``tasks.py`` adds."""
