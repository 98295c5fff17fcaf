"""Compares a submission with the options that its task type declares, and fills in those that it omits.

The queue ``default`` and the default priority count as omitted, because an encoded task always has both. A submitter
that means them, or that wants no value for an option, lists the option in the header ``tq-explicit``.
"""

from collections.abc import Collection
from typing import Any, Final

from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import DEFAULT_ATTEMPTS_HEADER
from tq.model.owners import is_inherited, owner_of
from tq.model.task_spec import FIELD_OF, Spec, encode_with, options_of, parse

EXPLICIT_HEADER: Final = "tq-explicit"
PUBLISHED: Final[dict[str, tuple[str, ...]]] = {
    "queue": ("queue",),
    "priority": ("priority",),
    "retry": ("retry",),
    "timeout": ("timeout_ms",),
    "deadline": ("deadline_ms",),
    "expires_in": ("expires_in_ms",),
    "result_ttl": ("result_ttl_ms",),
    "undo_after": ("undo_after_ms",),
    "unique": ("unique", "unique_ms", "debounce"),
    "order_key": ("order_key",),
    "fair_key": ("fair_key",),
    "concurrency_key": ("concurrency_key",),
    "rate_key": ("rate_key",),
}
"""The options that the broker can fill in, each with its fields of ``Spec``."""
POLICY: Final = {name: PUBLISHED[name][0] for name in ("timeout", "retry", "result_ttl")}
"""A task's *policy*, with its fields of ``Spec``. A deploy can edit it without changing what the caller requests."""
WORKER_KEYS: Final = ("concurrency_key", "rate_key")
"""The computed keys that a worker can add. The others are needed before a claim."""
KEY_MARK: Final = " "
"""In a LIMITED outcome, this prefix turns one of ``WORKER_KEYS`` into a name that no limit can have."""

_UNSET: Final = Spec(bytes(limits.ID_BYTES), "", b"")
DEFAULT_QUEUE: Final = _UNSET.queue
_FIELDS: Final = PUBLISHED | {"delay": ("delay_ms", "not_before_ms"), "tags": (), "owner": (), "headers": ("headers",)}
_NUMBERS: Final = {Spec._fields[index]: option for option, index in FIELD_OF.items()}


class DeclaredOptions:
    """The options of one task type. Raises a ``TqError`` unless ``template`` is a valid encoded task."""

    def __init__(self, template: bytes, computed: Collection[str]) -> None:
        headers = dict((spec := parse(template)).headers)
        self.has_default_attempts = headers.pop(DEFAULT_ATTEMPTS_HEADER, None) is not None
        self.spec = spec._replace(headers=tuple(headers.items()))
        self.computed = computed
        self.changed = [option for option in _FIELDS if _has(self.spec, option)]
        """The options whose declared value is not the default."""
        self._numbers = options_of(template)
        self._fixed = [name for name in PUBLISHED if name not in computed and _has(self.spec, name, self._numbers)]

    def find_missing(self, spec: Spec) -> list[str]:
        """Return the declared options that an accepted task neither has nor lists as explicit."""
        if "headers" in self.changed:  # tq and middleware add headers of their own.
            declared = dict(self.spec.headers)
            compared = spec._replace(headers=tuple([(name, value) for name, value in spec.headers if name in declared]))
        else:
            compared = spec
        return [
            option for option in self.changed if not _has(compared, option) and option not in explicit_options(spec)
        ]

    def is_complete(self, queue: str, priority: int) -> bool:
        """Return whether there is nothing to fill in for a task that sets only a queue and a priority."""
        spec = _UNSET._replace(queue=queue, priority=priority)
        return all(_has(spec, option) for option in self._fixed)

    def fill(self, spec: Spec, raw: bytes, *, may_redirect: bool, wait_ms: int = 0) -> bytes:
        """Return an encoded task with its omitted options filled in, or ``raw`` itself. Raises ``InvalidRequest``.

        A time limit that would end within ``wait_ms`` is extended by that time, because the task could never start.
        """
        explicit, numbers = explicit_options(spec), options_of(raw)
        if explicit and (unknown := sorted(explicit - PUBLISHED.keys())):
            raise InvalidRequest.of(f"headers.{EXPLICIT_HEADER}", unknown[0], f"can list only {', '.join(PUBLISHED)}")
        if not may_redirect:
            explicit.add("queue")
        omitted = [option for option in self._fixed if option not in explicit and not _has(spec, option, numbers)]
        changes: dict[str, Any] = {name: getattr(self.spec, name) for option in omitted for name in PUBLISHED[option]}
        for name in ("expires_in_ms", "deadline_ms"):
            if changes.get(name):
                changes[name] = outlast_wait(changes[name], wait_ms)
        for option in WORKER_KEYS:  # A submitted key without a concurrency or rate gets the declared one.
            key, value = getattr(spec, option) or (None, None)
            if key and not value and option not in explicit and (pair := self.with_value(option, key)) != (key, value):
                changes[option] = pair
        if not changes:
            return raw
        # An option that has its default value stays in the task, because it overrides the queue's default.
        return encode_with(spec._replace(**changes), numbers | self._numbers.intersection(map(_NUMBERS.get, changes)))

    def with_value(self, option: str, key: str) -> tuple[str, int | str]:
        """Pair a value for one of ``WORKER_KEYS`` with the declared concurrency or rate."""
        _placeholder, value = getattr(self.spec, option) or ("", "" if option == "rate_key" else 0)
        return key, value


def explicit_options(spec: Spec) -> set[str]:
    """Return the names that a task lists in ``tq-explicit``."""
    return split_names(dict(spec.headers).get(EXPLICIT_HEADER, "")) if spec.headers else set()


def split_names(header: str) -> set[str]:
    return {name.strip() for name in header.split(",")} - {""}


def outlast_wait(limit_ms: int, wait_ms: int) -> int:
    """Return a default time limit, extended by a task's delay if the task could otherwise never start."""
    return min(limit_ms + wait_ms, limits.DURATION_MS_MAX) if limit_ms <= wait_ms else limit_ms


def without_explicit(spec: Spec) -> Spec:
    """Remove ``tq-explicit``, which does not count when submissions are compared."""
    return spec._replace(headers=tuple([(name, value) for name, value in spec.headers if name != EXPLICIT_HEADER]))


def without_policy(spec: Spec) -> Spec:
    return spec._replace(**{field: getattr(_UNSET, field) for field in POLICY.values()})


def pin_queue(raw: bytes, queue: str) -> bytes:
    """Return a valid encoded task with a queue that no manifest can change."""
    spec = parse(raw)
    headers = dict(spec.headers)
    if queue == DEFAULT_QUEUE:
        headers[EXPLICIT_HEADER] = ",".join(sorted({"queue", *explicit_options(spec)}))
    return encode_with(spec._replace(queue=queue, headers=tuple(sorted(headers.items()))), options_of(raw))


def _has(spec: Spec, option: str, numbers: Collection[int] = ()) -> bool:
    """Return whether a task sets an option. ``numbers`` are those in its encoding, even with a default value."""
    if option == "owner":
        return owner_of(spec.tags) is not None
    if option == "tags":
        return not all(map(is_inherited, spec.tags))
    for name in _FIELDS[option]:
        if getattr(spec, name) != getattr(_UNSET, name) or _NUMBERS.get(name) in numbers:
            return True
    return False
