"""Replays a task's step history against local code, to find out whether a deploy would pause the task.

The function runs as in a worker, with its resources and middleware, until it has matched the history or has diverged.
No step starts and no record is written. The app's client is replaced with one that only reads, because code outside
steps does run.
"""

import asyncio
import enum
import reprlib
import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import AsyncExitStack, ExitStack, contextmanager
from typing import Any, Final, NamedTuple
from uuid import UUID

import attrs
import trio

from tq.attempt.inputs import Inputs
from tq.attempt.outcomes import MISMATCHED, STOPPED_OUTCOME
from tq.attempt.requests import Acquire, AppendSteps, Callback, FetchPage, ReadLog, Request, Settle
from tq.attempt.state import AttemptState
from tq.durable.run import StepLog
from tq.errors import InvalidRequest, InvalidState, NotFound, ResourceFailed, StaleFence, TqError
from tq.model import step_record
from tq.model.divergence import INPUT_KEY, RETURNED_KEY, STREAMED_INPUT_KEY, Divergence
from tq.model.enums import FAIL
from tq.model.exported_history import ExportedHistory, ExportedUndo
from tq.protocol.outcomes import AttemptOutcome, FailureBody
from tq.system import RealClock
from tq.worker.context import AttemptContext
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler, Handlers, LoadedApp
from tq.worker.middleware import Observer, prepare_handlers
from tq.worker.resources import create_async_resources, create_resources, is_async_factory

PATIENCE_S_DEFAULT: Final = 2.0
"""How long a replay waits for the call of the next record before it counts as diverged."""
TIMEOUT_S_DEFAULT: Final = 60.0
_UNWIND_S: Final = 1.0  # How long a function may keep running once the result of its replay is known.
_READ_METHODS: Final = frozenset(
    {
        "explain",
        "export_history",
        "get",
        "group",
        "group_members",
        "list",
        "new_ids",
        "queues",
        "states",
        "steps",
        "streamed",
        "task_values",
        "wait",
        "workflow",
    }
)
_INPUTS_UNAVAILABLE: Final = (
    "the results that the task receives from other tasks could not be read. They are too large, are no longer stored, "
    "or belong to a queue that the API key may not see. Brokers of 0.15.0 do not provide those of a returned workflow"
)
_ARGUMENT_REPR: Final = reprlib.Repr()
_ARGUMENT_REPR.maxstring = _ARGUMENT_REPR.maxother = 2_000
_ARGUMENT_REPR.maxdict = _ARGUMENT_REPR.maxlist = _ARGUMENT_REPR.maxtuple = _ARGUMENT_REPR.maxset = 50


class ReplayStatus(enum.StrEnum):
    """The result of one dry run."""

    OK = "ok"
    DIVERGES = "diverges"
    FAILS = "fails"  # The function cannot be called, raises an error or does not finish, or an undo cannot run.
    PAUSES = "pauses"  # The function raises an error that matches its `pause_on`.
    UNCHECKED = "unchecked"


@attrs.frozen
class ReplayReport:
    """What the local code does with one task's history.

    Attributes:
        message: The reason for any status other than ``ok``.
        held_calls: The calls that had no record, with their arguments.
        notes: Risks that do not change the status.
    """

    id: str
    type: str
    status: ReplayStatus
    message: str = ""
    held_calls: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


class _ReadOnlyClient:
    """Replaces an app's client. It passes reads on to ``client``, if there is one, and discards streamed parts."""

    async_client = None

    def __init__(self, client: Any) -> None:
        self._client = client

    def hand_out(self, *_part: object, **_options: object) -> None:
        """Discard a streamed part."""

    def __getattr__(self, method: str) -> Any:
        if method in _READ_METHODS and self._client is not None:
            return getattr(self._client, method)
        # Code that probes for private or special attributes expects the usual error.
        if method.startswith("_"):
            raise AttributeError(method)
        raise InvalidState(f"a dry run cannot call the client's `{method}`. Move that call into a step")


class _DryRunChannel:
    """A channel that stores nothing."""

    suspend_after_ms = 0

    def __init__(self) -> None:
        clock = RealClock()
        self.now_ms, self.wall_ms = clock.monotonic_ms, clock.wall_ms

    def send(self, context: AttemptState, request: Request, done: Callback | None = None) -> None:
        results: dict[type, object] = {
            ReadLog: [],
            FetchPage: (None, None),  # As after the attempt has ended, because there is no broker to fetch from.
            AppendSteps: InvalidState("a dry run cannot store step records"),
        }
        if done is not None:
            is_limit = isinstance(request, Acquire | Settle)
            done(StaleFence("a dry run cannot use limits") if is_limit else results.get(type(request)))

    def suspend(self, context: AttemptState) -> None:
        pass

    def allow_idle_try(self, context: AttemptState, idle_ms: int) -> bool:
        return True

    def has_backlog(self) -> bool:
        return False


@contextmanager
def read_only(loaded: LoadedApp, client: Any = None) -> Iterator[None]:
    """Prevent the app from changing anything in a cluster during the block. Its reads go to ``client``."""
    with ExitStack() as stack:
        if loaded.app is not None:
            stack.enter_context(loaded.app.use(_ReadOnlyClient(client)))
        yield


def replay_history(
    loaded: LoadedApp,
    history: ExportedHistory,
    patience_s: float = PATIENCE_S_DEFAULT,
    timeout_s: float = TIMEOUT_S_DEFAULT,
    *,
    only_undos: bool = False,
) -> ReplayReport:
    """Run the local task function against one exported step history, and report whether they still match.

    Call this inside ``read_only``, so that the function cannot change anything in a cluster.

    Args:
        patience_s: How long to wait for the function to make the next recorded call before reporting a mismatch.
        timeout_s: The time limit for the whole replay.
        only_undos: Report only on the compensations, because the task function is not going to run again.

    Raises:
        ResourceFailed: A resource of the task could not be created.
    """
    handler = loaded.handlers.get(history.type)
    if handler is None:
        return ReplayReport(history.id, history.type, ReplayStatus.UNCHECKED, "the app does not define this task type")
    if history.inputs is None:
        return ReplayReport(history.id, history.type, ReplayStatus.UNCHECKED, _INPUTS_UNAVAILABLE)
    # The function of a plain task without steps would have all of its effects.
    if loaded.app is not None and not handler.is_durable and _has_only_paused_at_results(history):
        found = check_received(loaded.app, history.id, history.type, history.payload, history.inputs)
        return found or ReplayReport(history.id, history.type, ReplayStatus.OK)
    parameters, input_rows = history.inputs
    context = AttemptContext(
        UUID(history.id).bytes,
        history.type,
        history.queue,
        max(1, history.attempt),
        crashes=0,
        fence=0,
        deadline=None,
        headers=history.headers,
        channel=_DryRunChannel(),
        content_type=history.content_type,
        gives_up=handler.give_up_on,
        inputs=Inputs([parameters, input_rows, None]) if parameters else None,
        remembered=[RealClock().wall_ms(), history.rows, None],  # The step history: cluster time, rows, no next page.
    )
    step_log = context.ensure_step_log()
    step_log.is_dry_run = True
    step_log.stall_timeout_ms = round(patience_s * 1000 / 2)  # A blocked replay diverges after twice this timeout.
    outcome = _run_on_thread(loaded, handler, history.payload, context, timeout_s)
    step_log = context.ensure_step_log()  # The function may have been called again, with another one.
    report = (
        ReplayReport(history.id, history.type, ReplayStatus.OK)
        if only_undos or history.is_cleaning_up
        else _build_report(history, step_log, outcome)
    )
    problems = check_undos(loaded, history.undos or (), step_log.declared_undos)
    status = report.status
    if problems and status in (ReplayStatus.OK, ReplayStatus.UNCHECKED):
        status = ReplayStatus.FAILS if any(problem.is_certain for problem in problems) else ReplayStatus.UNCHECKED
    messages = filter(None, [report.message, *[problem.message for problem in problems]])
    return attrs.evolve(report, status=status, message=". Also, ".join(messages))


def check_arguments(task: Any, payload: bytes, content_type: str, parameters: list[str]) -> str | None:
    """Return why a worker with the app's ``task`` would reject a payload, or None. ``parameters`` receive results."""
    try:
        task.definition.check_payload(payload, content_type, parameters)
    except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
        return f"the task does not accept its stored arguments ({error})"
    return None


def check_received(app: Any, id: str, type_: str, payload: bytes, *received: list[Any] | None) -> ReplayReport | None:
    """Return a report if a task or hook would pause at an available result, or if that cannot be checked.

    Each item of ``received`` has the form of ``ExportedHistory.inputs``. Only a hook needs its ``payload``.
    """
    try:
        if (task := app.tasks.get(type_)) is not None:
            for inputs in filter(None, received):
                task._check_inputs(Inputs([*inputs, None]))
        for hook in app._hooks.values():
            if hook.definition.name == type_:
                hook.check_results(payload)
    except NotFound, InvalidState:  # The API key cannot see the hook's task, or there is no cluster.
        return ReplayReport(id, type_, ReplayStatus.UNCHECKED, _INPUTS_UNAVAILABLE)
    except Exception as error:  # A custom codec can raise anything.
        if isinstance(error, TqError) and not isinstance(error, InvalidRequest):
            raise
        problem = f"the code cannot decode a result that the task receives from another task ({type(error).__name__})"
        return ReplayReport(id, type_, ReplayStatus.PAUSES, problem)
    is_unchecked = task is not None and None in received
    return ReplayReport(id, type_, ReplayStatus.UNCHECKED, _INPUTS_UNAVAILABLE) if is_unchecked else None


def check_result(task: Any, info: Any) -> str | None:
    """Return why a parent would pause at the result in the ``TaskInfo`` of the app's ``task``, or None."""
    try:
        task.decode(info)
    except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
        cause = f"the code cannot decode a result of `{info.type}` ({type(error).__qualname__})"
        return f"{cause}, so the task pauses if it waits for that result"
    return None


def _has_only_paused_at_results(history: ExportedHistory) -> bool:
    """Return whether a history has no operations, and exists because its task could not decode a result."""
    try:
        records = [step_record.decode(row) for _time_ms, row in history.rows]
    except ValueError:  # A newer version has written a record.
        return False
    notes = step_record.Kind.PASSED, step_record.Kind.RESOLUTION
    has_paused = any(record.key in (INPUT_KEY, STREAMED_INPUT_KEY, RETURNED_KEY) for record in records)
    return has_paused and all(record.kind in notes or not record.name for record in records)


def _run_on_thread(
    loaded: LoadedApp, handler: Handler, payload: bytes, context: AttemptContext, timeout_s: float
) -> AttemptOutcome | None:
    """Replay a handler on a background thread, and return its outcome, or None after the timeout.

    Once the replay has matched the history or diverged from it, the function gets about one more second to unwind. It
    then counts as stopped, and its thread is abandoned.
    """
    future: Future[AttemptOutcome] = Future()

    def run() -> None:
        try:
            future.set_result(_run_handler(loaded, handler, payload, context))
        except BaseException as error:  # noqa: BLE001 - the calling thread raises it
            future.set_exception(error)

    threading.Thread(target=run, name="tq-replay", daemon=True).start()
    was_decided = False
    for _ in range(max(1, round(timeout_s / _UNWIND_S))):
        if wait([future], _UNWIND_S).done:
            return future.result()
        if was_decided:
            break
        step_log = context.ensure_step_log()
        # The verdict is known if the code no longer matches the history (a divergence). It is also known if the run has
        # been stopped with nothing left to replay (`is_rerun` is false).
        was_decided = step_log.divergence is not None or (step_log.sequencer.is_stopped and not step_log.is_rerun)
    context.cancel()
    return STOPPED_OUTCOME if was_decided else None


def _run_handler(loaded: LoadedApp, handler: Handler, payload: bytes, context: AttemptContext) -> AttemptOutcome:
    """Create the handler's resources, and run it in this thread or on a new event loop."""
    factories = {name: factory for name, factory in loaded.resources.items() if name in handler.resources.values()}
    async_names = [name for name, factory in factories.items() if is_async_factory(factory)]
    missing = set(handler.resources.values()) - factories.keys()
    if missing:
        raise ResourceFailed(f"task {handler.type!r} requests the unknown resource {min(missing)!r}")

    async def arun(resources: dict[str, Any], cancelled: type[BaseException]) -> AttemptOutcome:
        async with AsyncExitStack() as stack:
            resources |= await create_async_resources(async_names, factories, stack)
            return await ainvoke(_prepare(loaded, handler, resources), payload, context, cancelled)

    with ExitStack() as stack:
        resources = create_resources([name for name in factories if name not in async_names], factories, stack)
        if not handler.is_async:
            return invoke(_prepare(loaded, handler, resources), payload, context)
        # The executor "async" means trio.
        if handler.executor == "async":
            return trio.run(arun, resources, trio.Cancelled)
        try:
            return asyncio.run(arun(resources, asyncio.CancelledError))
        except asyncio.CancelledError:  # On asyncio, this is how a run is stopped.
            return STOPPED_OUTCOME


def _prepare(loaded: LoadedApp, handler: Handler, resources: dict[str, Any]) -> Handler:
    """Return the handler with its resources and middleware applied, as in the process that would normally run it.

    Middleware that reports errors or traces (``Observer``) is left out, because a dry run must not report anything.
    """
    handlers = Handlers()
    handlers.add(handler)
    layers = [layer for layer in loaded.middleware if not isinstance(layer, Observer)]
    return next(iter(prepare_handlers(handlers, layers, resources, child=handler.executor == "process")))


def _build_report(history: ExportedHistory, step_log: StepLog, outcome: AttemptOutcome | None) -> ReplayReport:
    """Build the report of a finished dry run. It lists the "held" calls, which had no record and were not started."""
    status, message = _classify(history, step_log, outcome)
    calls = tuple([_format_call(*call) for call in step_log.held_calls])
    return ReplayReport(history.id, history.type, status, message, calls, tuple(step_log.notes))


def _classify(history: ExportedHistory, step_log: StepLog, outcome: AttemptOutcome | None) -> tuple[ReplayStatus, str]:
    """Return the verdict of a dry run, with the reason if it is not OK.

    ``outcome`` is how the task function ended, or None if the replay timed out. The replay of a task that
    originally failed (a dead task) may fail again, which counts as OK. So does a step's stored, final error, which
    every retry raises again whatever its release.
    """
    if step_log.divergence is not None:
        message = Divergence(*step_log.divergence.to_body()).describe()
        if step_log.error_pause is not None:
            return (ReplayStatus.OK, "") if history.state == "dead" else (ReplayStatus.PAUSES, message)
        if not step_log.is_checked:
            message += ". The task has an unchecked history, so it would not pause, and might repeat a step"
        return ReplayStatus.DIVERGES, message
    if outcome is None:
        return ReplayStatus.FAILS, "the function neither matched its history nor finished in time"
    kind, body = outcome
    # The codec is set just before the task function is called.
    was_called = step_log.context.codec is not None
    # MISMATCHED is a failure that a worker with another version of the app might not have.
    if kind in (FAIL, MISMATCHED):
        failure = FailureBody.decode(body)
        error_type, message, _traceback = failure.error
        is_stored = failure.facts is not None and failure.facts.is_replayed
        if not (was_called and (is_stored or history.state == "dead")):
            return ReplayStatus.FAILS, f"{error_type.rpartition('.')[2]}: {message}"
    elif not was_called:
        return ReplayStatus.UNCHECKED, "the function was not called. A newer version of tq may have written the history"
    return ReplayStatus.OK, ""


def _format_call(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    arguments = [
        *map(_ARGUMENT_REPR.repr, args),
        *[f"{key}={_ARGUMENT_REPR.repr(value)}" for key, value in kwargs.items()],
    ]
    return f"{name}({', '.join(arguments)})"


# ---- Compensations -----------------------------------------------------------------------------------
# Checks that local code can run the compensations that a task has registered.
#
# A compensation's type, queue and arguments are stored when its step starts. A replay never updates them, so a deploy
# can strand a compensation although the task's history still matches.


class UndoProblem(NamedTuple):
    message: str
    is_certain: bool = True  # False if the result depends on how the workers are started.


def check_undos(
    loaded: LoadedApp, undos: Iterable[ExportedUndo], declared: Mapping[tuple[str, str], Any]
) -> list[UndoProblem]:
    """Return the first problem of each type of compensation.

    ``declared`` has the tasks that the replayed calls name as their ``undo``, by type and queue. They may belong to
    other apps.
    """
    tasks = {**({} if loaded.app is None else loaded.app.tasks), **{task.name: task for task in declared.values()}}
    problems: dict[str, UndoProblem] = {}
    for undo in undos:
        task = declared.get((undo.type, undo.queue), tasks.get(undo.type))
        if undo.type not in problems and (problem := _check_undo(loaded, undo, task)):
            problems[undo.type] = problem
    return list(problems.values())


def _check_undo(loaded: LoadedApp, undo: ExportedUndo, task: Any) -> UndoProblem | None:
    if task is None:
        if loaded.handlers.get(undo.type) is not None:
            return None  # A low-level handler accepts any payload.
        return UndoProblem(
            f"the app does not define the compensation `{undo.type}`. If you moved or renamed it, keep its old name "
            f'with `@app.task(name="{undo.type}")`'
        )
    if undo.payload is not None:
        definition = task.definition
        try:
            definition.parameters.unbind(definition.codec.decode(undo.payload, undo.content_type, definition.hints))
        except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
            return UndoProblem(
                f"the compensation `{undo.type}` does not accept its stored arguments ({error}). Keep its old "
                "parameters, and give new ones defaults"
            )
    if undo.queue != task.queue and undo.queue not in task.app.queues:
        return UndoProblem(
            f"the compensation `{undo.type}` will be submitted to the queue `{undo.queue}`, which the app does not "
            "declare. Make sure that a worker serves that queue, with `--queues`",
            is_certain=False,
        )
    return None
