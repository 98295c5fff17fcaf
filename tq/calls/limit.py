"""``Limit``, a named limit that tasks and steps share, and the registry of an app's limits."""

import math
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import Any, Literal

import attrs

from tq.client.validation import check_bool, normalize_number, normalize_rate, reject_ambiguous_enum
from tq.errors import ConfigError, InvalidRequest
from tq.limits import LIMIT_UNITS_MAX
from tq.model import named_limits
from tq.model.manifest import LimitDeclaration
from tq.util.running_task import CURRENT_CONTEXT
from tq.util.user_keys import KEY_RULE, KeyValue, as_key
lazy from tq.attempt.charges import charges_of
lazy from tq.attempt.logger import warn

Kind = Literal["rate", "concurrency", "quota"]
Cost = float | Callable[..., float]
Key = KeyValue | Callable[..., KeyValue | None]


@attrs.frozen
class Limit:
    """A rate, concurrency limit or quota that tasks and steps share across all queues and workers.

    Create it with ``App.limit``, and pass it in the ``limits`` option of a task or step.

    Attributes:
        name: The name that identifies the limit in the cluster.
        kind: ``"rate"``, ``"concurrency"`` or ``"quota"``.
        value: The declared value, such as ``"100/s"``. ``tq limits set`` can override it.
        once: Whether the quota counts tasks instead of attempts.
    """

    name: str
    kind: Kind
    value: str | int
    cost_option: Cost | None = None  # The argument of `cost`.
    key_option: str | Callable[..., KeyValue | None] | None = None  # The argument of `per`.
    once: bool = False

    def __repr__(self) -> str:
        return f"<Limit {self.name} {self.kind}={self.value!r}>"

    def cost(self, units: Cost, /) -> Limit:
        """Return this limit with a cost other than 1 for each call.

        Estimate the typical cost, not the maximum, and report the actual cost with ``used``.

        Args:
            units: A number, or a function that computes one from some or all of the call's arguments. Fractions are
                rounded up.

        Raises:
            InvalidRequest: This is a concurrency limit, or ``units`` is negative or not a number.

        Example:
            ```python
            @app.task(limits=[tokens.cost(lambda text: len(text) // 4 + 300)])
            def summarize(text: str) -> str: ...
            ```
        """
        self._check_has_units("cost")
        return attrs.evolve(self, cost_option=units if callable(units) else self.to_units("cost", units))

    def per(self, key: Key, /) -> Limit:
        """Return this limit applied separately to each key, such as each tenant.

        Args:
            key: A string, an integer or a ``UUID``, or a function that computes one from some or all of the call's
                arguments. If the function returns None, the limit does not apply to that call.

        Raises:
            InvalidRequest: ``key`` has another type, or it is empty or too long.

        Example:
            ```python
            @app.task(limits=[slots.per(lambda tenant: tenant)])
            def export(tenant: str, table: str) -> None: ...
            ```
        """
        return attrs.evolve(self, key_option=key if callable(key) else self.to_key(key))

    def used(self, units: float | None, /) -> None:
        """Report the actual cost of the running step or task, which replaces its estimate.

        Repeated calls add up. The correction applies when the step's try or the task's attempt ends, even if it fails.
        After a crash, or the task's timeout or deadline, the estimate stands. Outside a worker, or in a thread that
        lacks the task's context variables, the call does nothing. If neither the running step nor its task has this
        limit, the worker logs a warning.

        Args:
            units: The actual cost. Fractions are rounded up. None, for a provider that reports no usage, keeps the
                estimate.

        Raises:
            InvalidRequest: This is a concurrency limit, or ``units`` is negative or not a number. A worker logs a
                warning and keeps the estimate instead, because a retry would pay for the call again.
        """
        context = CURRENT_CONTEXT.get(None)
        try:
            self._check_has_units("used")
            whole_units = None if units is None else self.to_units("used", units)
        except InvalidRequest as error:
            if context is None:
                raise
            warn(context, "usage was not recorded because it is invalid", limit=self.name, error=error.message)
            return
        if whole_units is None or context is None or context.channel is None:
            return
        if context.charges is None or not charges_of(context).record_use(self.name, whole_units):
            hint = "add the limit to `limits=` of the step or task that calls `used()`."
            warn(
                context, "usage was not recorded because the caller does not have the limit", limit=self.name, hint=hint
            )

    @property
    def fixed_key(self) -> str | None:
        """The key that was passed to ``per`` as a value, or None."""
        return None if callable(self.key_option) else self.key_option

    def _check_has_units(self, method: str) -> None:
        if self.kind == "concurrency":
            raise InvalidRequest(
                f"cannot call `{method}()` on limit {self.name}: a concurrency limit counts running calls, which have "
                "no cost. Declare the limit with `rate=` or `quota=` instead."
            )

    def to_units(self, method: str, units: Any) -> int:
        if isinstance(units, Decimal) and units.is_finite():
            units = float(units)
        units = normalize_number(units)
        if isinstance(units, bool) or not isinstance(units, (int, float)) or not 0 <= units <= LIMIT_UNITS_MAX:
            rule = f"must be a number from 0 to {LIMIT_UNITS_MAX:,}"
            raise about(f"limit {self.name}", InvalidRequest.of(method, units, rule))
        return math.ceil(units)

    def to_key(self, key: Any) -> str:
        try:
            reject_ambiguous_enum("per", key)
            if not isinstance(text := as_key(key), str):
                raise InvalidRequest.of("per", key, f"{KEY_RULE}. Convert other values with `str()`")
            named_limits.check_limit_key("per", str(text))
        except InvalidRequest as error:
            raise about(f"limit {self.name}", error) from None
        return str(text)


class LimitRegistry:
    def __init__(self) -> None:
        self._by_name: dict[str, Limit] = {}

    def declare(self, name: str, values: Mapping[Kind, str | int | None], *, once: bool = False) -> Limit:
        """Validate and register a limit. ``values`` has the arguments of ``App.limit``."""
        named_limits.check_limit_name("name", name)
        given = [(kind, normalize_rate(value)) for kind, value in values.items() if value is not None]
        if len(given) != 1:
            raise InvalidRequest(
                f"limit {name} needs exactly one of `rate=`, `concurrency=` and `quota=`, but has {len(given)}. To "
                "combine them, declare one limit for each, and pass them all in `limits=`."
            )
        ((kind, value),) = given
        try:
            named_limits.parse_value(kind, value)
            if check_bool("once", once) and kind != "quota":
                raise InvalidRequest.of("once", once, f"needs `quota=`, because a {kind} limit applies to every start")
        except InvalidRequest as error:
            raise about(f"limit {name}", error) from None
        return self.add(Limit(name, kind, value, once=once))

    def add(self, limit: Limit) -> Limit:
        """Register a limit. Raises ``ConfigError`` if the app has declared its name with another value."""
        known = self._by_name.setdefault(limit.name, Limit(limit.name, limit.kind, limit.value, once=limit.once))
        if (known.kind, known.value) != (limit.kind, limit.value):
            raise ConfigError(
                f"cannot declare limit {limit.name} with `{limit.kind}={limit.value!r}`: the app has already declared "
                f"it with `{known.kind}={known.value!r}`. Reuse that limit, or choose another name."
            )
        if known.once != limit.once:
            raise ConfigError(
                f"cannot declare limit {limit.name} with `once={limit.once}`: the app has already declared it with "
                f"`once={known.once}`. Reuse that limit, or choose another name."
            )
        return known

    def declarations(self) -> tuple[LimitDeclaration, ...]:
        return to_declarations(self._by_name.values())


def to_declarations(limits: Iterable[Limit]) -> tuple[LimitDeclaration, ...]:
    return tuple([LimitDeclaration(limit.name, limit.kind, str(limit.value), limit.once) for limit in limits])


def reject_once(owner: str, limits: Iterable[Limit]) -> None:
    """Raise ``InvalidRequest`` if a step or batch task has a quota that counts tasks."""
    for limit in limits:
        if limit.once:
            raise InvalidRequest(
                f"{owner} cannot have limit {limit.name}: `once=True` counts tasks, but steps and batches are charged "
                "for each call. Put the limit on a task, or declare it without `once`.",
                detail={"field": "limits"},
            )


def to_limits(owner: str, limits: Any) -> tuple[Limit, ...]:
    """Return the value of a ``limits`` option as a tuple. Raises ``InvalidRequest``."""
    if not isinstance(limits, (list, tuple)) or not all(isinstance(limit, Limit) for limit in limits):
        rule = "must be a list of the objects that `app.limit()` returns, as in `limits=[requests]`"
        raise about(owner, InvalidRequest.of("limits", limits, rule))
    names = [limit.name for limit in limits]
    for name in names:
        if names.count(name) > 1:
            raise InvalidRequest(
                f"{owner}: `limits=` has limit {name} more than once. To apply two values, declare two limits.",
                detail={"field": "limits"},
            )
    return tuple(limits)


def about(subject: str, error: InvalidRequest) -> InvalidRequest:
    """Return the error with a prefix that names the limit, task or step."""
    return InvalidRequest(f"{subject}: {error.message}", detail=error.detail)
