"""The options of a task declaration and of a submission, and their validation."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypedDict

from tq.attempt.outcomes import MiddlewareFailed, PermanenceCheck
from tq.calls.limit import Limit, to_limits
from tq.client import name_hints
from tq.client.specs import TaskSpec, encode
from tq.client.task_records import Debounce, DeclarableOptions, Retry, SubmissionOptions, Unique
from tq.client.validation import check_bool
from tq.errors import ConfigError, InvalidRequest
from tq.limits import ID_BYTES
from tq.model.enums import join_names
from tq.model.task_spec import parse
from tq.serialization.codecs import Codec
from tq.util.units import Seconds
from tq.util.user_keys import KeyValue, as_key
from tq.verdicts import parts_of

UniqueKey = Unique | Debounce | KeyValue | Callable[..., Unique | Debounce | KeyValue]
"""A deduplication key, or a function that computes one from a call's arguments."""
Key = KeyValue | Callable[..., KeyValue | None]
"""A key for a limit, or a function that computes one. The function may return None to give a call no key."""
Tags = Iterable[str] | Callable[..., Iterable[str]]
ErrorMatcher = type[BaseException] | Callable[[BaseException], bool]


class Undo(Protocol):
    """A task that is used as a compensation."""

    def spec(self, /, *args: Any, **kwargs: Any) -> TaskSpec:
        """Return the task that calls the compensation with these arguments, without submitting it."""


class ComputedOptions(TypedDict, total=False):
    """The options whose values can be computed from a call's arguments."""

    unique: UniqueKey | None
    order_key: Key | None
    concurrency_key: Key | None
    rate_key: Key | None
    fair_key: Key | None
    owner: Key | None
    tags: Tags | None
    limits: Sequence[Limit] | None


class Options(SubmissionOptions, ComputedOptions, total=False):
    """The options of a submission, as accepted by ``Task.options`` and ``Workflow.options``.

    An option that you omit keeps its value from ``@app.task``. Passing None restores the default. All durations are in
    seconds. Time limits are off by default, and queue settings can change the defaults of ``timeout``, ``expires_in``,
    ``retry`` and ``result_ttl``.

    ``unique``, ``tags``, ``order_key``, ``concurrency_key``, ``rate_key`` and ``fair_key`` also accept a function that
    computes the value from the task's arguments. For the four ``_key`` options, the function may return None to give
    that call no key. A key can be a string, an integer or a ``UUID``, and ``7`` is the same key as ``"7"``.

    Attributes:
        queue: The queue to submit to. Defaults to ``"default"``.
        priority: An integer from 0 to 255. Higher priorities start first. Defaults to 150.
        retry: A ``Retry`` policy. The built-in default is 20 attempts with exponential backoff.
        timeout: The time limit for one attempt.
        deadline: The time limit for the whole task, counted from its submission and including all attempts. A wait
            for the cleanup of an earlier task with its unique key does not count.
        expires_in: How long the task may wait to start before it becomes ``expired``.
        result_ttl: How long the result is kept. The built-in default is one day.
        undo_after: How long a durable task that has used up its attempts can still be retried before its compensations
            run. Defaults to one day.
        tags: Strings by which you can search for the task.
        headers: String metadata that the task reads from ``current().headers``. These headers are merged into the
            declared ones.
        unique: A deduplication key or a ``Unique``: at most one unfinished task has a given key. With a ``Debounce``,
            only the last of several submissions in quick succession runs.
        order_key: Tasks with the same key and queue run one at a time, in the order they become ready.
        concurrency_key: Tasks with the same key share a concurrency limit across all workers.
        concurrency: The limit for ``concurrency_key``, which applies to the key from this submission on. A key whose
            limit was never set allows 1 task.
        rate_key: Tasks with the same key share a rate limit across all workers.
        rate: The limit for ``rate_key``, such as ``"100/s"`` or ``"5/m"``. It applies to the key from this submission
            on.
        limits: The limits from ``App.limit`` that each attempt is charged for. They are added to the declared ones, and
            replace the cost and key of a declared limit with the same name.
        fair_key: Tasks of equal priority start round-robin across these keys, such as one key per tenant.
        owner: The tenant or user whose work the task is, or a function that computes it. It is also the default
            ``fair_key``. By default, a task has the owner of the task that submits it. None gives it no owner.
        delay: How long to wait after the submission before the task may start.
        not_before: The earliest start time, as a timezone-aware ``datetime`` or a Unix timestamp.
        idempotency_key: A key that makes the submission safe to repeat. Submitting the same task with the same key
            returns the first task instead of creating another.
        id: The task's ID, a UUID. By default, the client generates one.
        depends_on: The IDs of tasks that must complete before this task starts. Use ``After`` for other conditions, or
            ``Workflow.then`` to build a chain.
        undo: The compensation: a task with the same parameters as this one. It runs if the durable task that made this
            submission does not complete. See ``step``.
    """

    undo: Undo | None


class TaskOptions(DeclarableOptions, ComputedOptions, total=False):
    """The options of ``@app.task``.

    These are the attributes below, which control how the function runs, and all of ``Options`` except ``id``,
    ``idempotency_key``, ``not_before``, ``depends_on`` and ``undo``.

    Attributes:
        name: The task type, by which workers find the function. Defaults to ``module.function``.
        executor: Where a ``def`` function runs: ``"thread"`` (the default) or ``"process"``.
        runtime: The event loop of an ``async def`` function: ``"trio"`` or ``"asyncio"``. Defaults to the app's.
        retry_on: The exception classes, or predicates on an exception, to retry. Any other exception fails the task
            permanently. By default, all errors are retried.
        give_up_on: Exception classes or predicates that fail the task permanently, even if they match ``retry_on``.
        codec: The serializer for arguments and results. Defaults to the app's codec.
        store_log: Whether to store the task's last 200 log lines, up to 16 KiB, until the task is purged.
    """

    name: str | None
    executor: Literal["thread", "process"] | None
    runtime: Literal["trio", "asyncio"] | None
    retry_on: ErrorMatcher | Iterable[ErrorMatcher] | None
    give_up_on: ErrorMatcher | Iterable[ErrorMatcher] | None
    codec: Codec | None
    store_log: bool | None


class TaskDefaults(TypedDict, total=False):
    """The options that ``App(task_defaults=...)`` gives to each task and completion hook that omits them.

    The defaults also apply to tasks that run as compensations. Passing None in a decorator restores the built-in
    default.

    Attributes:
        timeout: The time limit for one attempt, in seconds.
        retry: A ``Retry`` policy. It also replaces a hook's 25 attempts.
        result_ttl: How long a result is kept, in seconds.
        store_log: Whether to store each task's last log lines. It skips batch tasks, which cannot store a log.
    """

    timeout: Seconds | None
    retry: Retry | None
    result_ttl: Seconds | None
    store_log: bool | None


EXECUTION_OPTIONS: Final = frozenset({"name", "executor", "runtime", "retry_on", "give_up_on", "codec", "store_log"})
"""The declaration options that control how the function runs. They are not sent to the broker."""
KEY_OPTIONS: Final = tuple(name for name in ComputedOptions.__annotations__ if name not in ("tags", "limits"))
PER_CALL_OPTIONS: Final = frozenset({*KEY_OPTIONS, "limits", "undo"})
DECLARATION_OPTIONS: Final = frozenset(TaskOptions.__annotations__)
SUBMISSION_OPTIONS: Final = frozenset(Options.__annotations__)
_DEFAULT_OPTIONS: Final = frozenset(TaskDefaults.__annotations__)
_ALL_KEY_OPTIONS: Final = frozenset({*KEY_OPTIONS, "idempotency_key"})


def check_names(where: str, names: Iterable[str], valid_names: frozenset[str]) -> None:
    """Raise ``TypeError`` for an unknown task option, with a hint for a misspelling or one of Celery's options."""
    name_hints.check_names(where, names, valid_names, name_hints.OPTION_HINTS)


def check_task_defaults(defaults: Any) -> dict[str, Any]:
    """Validate and copy ``App``'s ``task_defaults``. Raises ``TypeError`` or ``InvalidRequest``, like a decorator."""
    if not isinstance(defaults, Mapping):
        raise InvalidRequest.of("task_defaults", defaults, 'must be a dictionary, such as `{"timeout": 60}`')
    if others := sorted(DECLARATION_OPTIONS.intersection(defaults) - _DEFAULT_OPTIONS):
        raise TypeError(
            f"`task_defaults` cannot set `{others[0]}`, because it takes only {join_names(sorted(_DEFAULT_OPTIONS))}. "
            "Pass the option to each task's decorator."
        )
    check_names("task_defaults", map(str, defaults), _DEFAULT_OPTIONS)
    try:
        check_store_log(defaults)
        fields = {name: value for name, value in defaults.items() if name not in EXECUTION_OPTIONS}
        parse(encode(TaskSpec("task", **fields), bytes(ID_BYTES)))
    except InvalidRequest as error:
        raise InvalidRequest(f"task_defaults: {error.message}", detail=error.detail) from None
    return {name: value for name, value in defaults.items() if value is not None}


def check_store_log(options: Mapping[str, Any]) -> bool:
    """Return whether these options store the task's log. Raises ``InvalidRequest``."""
    return (value := options.get("store_log")) is not None and check_bool("store_log", value)


def convert_keys(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the options in which each integer or UUID key is a string."""
    return {name: as_key(value) if name in _ALL_KEY_OPTIONS else value for name, value in options.items()}


def merge_options(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Apply ``changes`` to a task's options.

    Headers and limits are merged, and None restores a default. ``delay`` and ``not_before`` replace each other.
    """
    merged = {**options, **changes}
    if options.get("headers") and changes.get("headers"):
        merged["headers"] = {**options["headers"], **changes["headers"]}
    if options.get("limits") and changes.get("limits") is not None:
        limits = (*options["limits"], *to_limits("options()", changes["limits"]))
        merged["limits"] = tuple({limit.name: limit for limit in limits}.values())
    if "not_before" in changes and "delay" not in changes:
        merged.pop("delay", None)
    if "delay" in changes and "not_before" not in changes:
        merged.pop("not_before", None)
    return merged


def static_spec_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``TaskSpec`` fields that are the same for every call.

    Tags and headers are copied, so that they can be reused. Options that are None are left to the broker's defaults.
    """
    fields = {name: value for name, value in options.items() if value is not None and name not in PER_CALL_OPTIONS}
    if options.get("owner", ...) is None:  # Unlike an omitted owner, None stops the inheritance.
        fields["owner"] = None
    if callable(fields.get("tags")):  # A function computes the tags from each call's arguments.
        del fields["tags"]
    elif "tags" in fields:
        fields["tags"] = check_tags(fields["tags"])
    if fields.get("headers") is not None:
        if not isinstance(fields["headers"], Mapping):
            raise InvalidRequest.of("headers", fields["headers"], "must be a dict with string keys and values")
        fields["headers"] = dict(fields["headers"])
    return fields


def check_tags(tags: Any) -> tuple[str, ...]:
    """Return the tags as a tuple. A single string raises ``InvalidRequest``, because it would split into characters."""
    if isinstance(tags, str) or not isinstance(tags, Iterable):
        raise InvalidRequest.of("tags", tags, "must be a list of strings")
    return tuple(tags)


def make_permanence_check(retry_on: Any, give_up_on: Any) -> PermanenceCheck | None:
    """Return a function that decides whether an exception fails the task permanently, or None if neither option is set.

    Raises ``ConfigError`` if an option contains something other than exception classes and predicates.
    """
    retried, given_up = check_matchers("retry_on", retry_on), check_matchers("give_up_on", give_up_on)
    if retried is None and given_up is None:
        return None

    def is_permanent(error: BaseException) -> str:
        """Return the reason why the error is permanent, or an empty string if it should be retried.

        An exception group and ``MiddlewareFailed`` only wrap other exceptions, so the options are applied to the
        wrapped ones (``parts``). An option that lists the class of ``error`` itself also applies.
        """
        cause = error.__cause__ if isinstance(error, MiddlewareFailed) else None
        parts = parts_of(cause or error)
        if given_up is not None:
            fatal_errors = (
                [error] if _matches_by_class(given_up, error) else [part for part in parts if _matches(given_up, part)]
            )
            if fatal_errors:
                return (
                    _matcher_reason(given_up, fatal_errors[0]) or f"{type(fatal_errors[0]).__name__} is in give_up_on"
                )
        if retried is not None and not _matches_by_class(retried, error):
            unlisted_errors = [part for part in parts if not _matches(retried, part)]
            if unlisted_errors:
                return f"{type(unlisted_errors[0]).__name__} is not in retry_on"
        return ""

    return is_permanent


def make_error_check(field: str, value: Any) -> Callable[[BaseException], bool] | None:
    """Return a function that tests whether an error, or a member of an exception group, matches the option ``field``.

    Return None if the option is empty. Raises ``ConfigError`` if it is invalid.
    """
    matchers = check_matchers(field, value)
    if not matchers:
        return None
    return lambda error: _matches_by_class(matchers, error) or any(_matches(matchers, part) for part in parts_of(error))


def check_matchers(field: str, value: Any) -> tuple[Any, ...] | None:
    """Normalize an option such as ``retry_on`` to a tuple of matchers, or None. Raises ``ConfigError``."""
    if value is None:
        return None
    matchers = tuple(value) if isinstance(value, Iterable) and not isinstance(value, (type, str)) else (value,)
    for matcher in matchers:
        if not callable(matcher) or (isinstance(matcher, type) and not issubclass(matcher, BaseException)):
            raise ConfigError(
                f"invalid value {matcher!r} in `{field}=`. Pass exception classes, or functions that take an exception "
                "and return True or False."
            )
    return matchers


def _matcher_reason(matchers: tuple[Any, ...], error: BaseException) -> str | None:
    """Return the explanation that a predicate in ``give_up_on`` gives for ``error``, or None if none gives one.

    ``matchers`` contains exception classes and predicates. A predicate can return a string instead of True, to explain
    why the task should not be retried.
    """
    results = [matcher(error) for matcher in matchers if not isinstance(matcher, type)]
    return next((result for result in results if result and isinstance(result, str)), None)


def _matches_by_class(matchers: tuple[Any, ...], error: BaseException) -> bool:
    """Return whether the error is an instance of an exception class in ``matchers``. Predicates are ignored."""
    return any(isinstance(matcher, type) and isinstance(error, matcher) for matcher in matchers)


def _matches(matchers: tuple[Any, ...], error: BaseException) -> bool:
    return any(isinstance(error, matcher) if isinstance(matcher, type) else matcher(error) for matcher in matchers)
