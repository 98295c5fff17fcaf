"""Validates the ``limits`` option of a task or step, and computes the costs and keys of each call."""

import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import attrs

from tq.attempt.requests import Uses
from tq.calls.arguments import Parameters
from tq.calls.key_mistakes import check_computed_key, check_fixed_key
from tq.calls.limit import Limit, about, to_limits
from tq.client.limit_offers import DeclaredUses, Offer
from tq.errors import InvalidRequest
from tq.model import named_limits
from tq.model.named_limits import LimitUse


class CallLimits:
    """The ``limits`` option of one function, whose costs and keys can depend on a call's arguments."""

    def __init__(self, owner: str, limits: Any, parameters: Parameters) -> None:
        """Validate the option. ``owner`` names the task or step in errors. Raises ``InvalidRequest``."""
        self._owner = owner
        self._parameters = parameters
        self.limits = to_limits(owner, limits)
        for limit in self.limits:
            check_fixed_key(f"the key of limit {limit.name}", limit.fixed_key, parameters, is_declared=False)
        self.samples = {use.name: use for use in self.sample_uses()}
        # Only a manifest can make a quota count tasks.
        self._offers = [Offer(limit.name, limit.kind, str(limit.value)) for limit in self.limits if not limit.once]
        self.slot_names = {limit.name for limit in self.limits if limit.kind == "concurrency"}
        _check_counts(owner, self.sample_uses())

    def with_offers(self, uses: Uses) -> Uses:
        """Attach the declared values to a call's uses, so that the client can declare them."""
        declared = DeclaredUses(uses)
        declared.offers = self._offers
        return declared

    def sample_uses(self) -> Uses:
        """Return the uses of a typical call, with placeholders for keys and costs."""
        return tuple(LimitUse(limit.name, None if limit.key_option is None else "key") for limit in self.limits)

    def check_functions(self) -> None:
        """Raise ``InvalidRequest`` if a function for a cost or key cannot accept the arguments of a call."""
        parameters = self._parameters
        if parameters.positional[:1] in (["self"], ["cls"]) or parameters.var_args or parameters.var_kwargs:
            return  # The arguments that a call will pass are not known yet.
        for limit in self.limits:
            for method, function in (("cost", limit.cost_option), ("per", limit.key_option)):
                if callable(function) and (problem := _find_problem(function, parameters)) is not None:
                    raise InvalidRequest(
                        f"{self._owner}: the function in `{method}()` of limit {limit.name} {problem}",
                        detail={"field": "limits"},
                    )

    def bind(
        self, args: Iterable[Any], kwargs: Mapping[str, Any], omitted: str | None = None, skipped: Iterable[str] = ()
    ) -> tuple[Limit, ...]:
        """Return the limits that apply to one call, with fixed costs and keys. Raises ``InvalidRequest``.

        The result lacks the limits named in ``skipped``, and those that depend on the argument ``omitted``, which is an
        earlier task's result. The worker adds those to the task when the argument is known.
        """
        parameters = self._parameters
        if omitted is None:
            args, kwargs = parameters.prefer_positional(args, kwargs)

        def evaluate(option: Any) -> Any:
            return parameters.call_with_arguments(option, tuple(args), kwargs, omitted) if callable(option) else option

        bound = []
        for limit in self.limits:
            functions = [option for option in (limit.cost_option, limit.key_option) if callable(option)]
            if limit.name in skipped or (omitted and any(parameters.needs_argument(f, omitted) for f in functions)):
                continue
            key = evaluate(limit.key_option)
            if key is None and limit.key_option is not None:
                continue
            try:
                check_computed_key(f"the key of limit {limit.name}", limit.key_option, key, parameters)
                cost = None if limit.cost_option is None else limit.to_units("cost", evaluate(limit.cost_option))
                bound.append(
                    attrs.evolve(limit, cost_option=cost, key_option=None if key is None else limit.to_key(key))
                )
            except InvalidRequest as error:
                raise about(self._owner, error) from None
        return tuple(bound)


def to_uses(bound: Iterable[Limit]) -> Uses:
    """Convert the result of ``CallLimits.bind`` to the form that the broker receives."""
    return tuple(
        LimitUse(limit.name, limit.fixed_key, limit.cost_option if isinstance(limit.cost_option, int) else 1)
        for limit in bound
    )


def check_with_held(step: str, bound: tuple[Limit, ...], task_uses: Uses, held_uses: Iterable[LimitUse]) -> None:
    """Raise ``InvalidRequest`` if a step cannot have these limits in its task.

    ``held_uses`` are the limits of the task and of the steps that enclose this one.
    """
    held_names = {use.name for use in held_uses}
    for limit in bound:
        if limit.kind == "concurrency" and limit.name in held_names:
            raise InvalidRequest(
                f"step {step} cannot have the concurrency limit {limit.name}: its task or an enclosing step already "
                "holds a slot, so it could wait for itself forever. Remove the limit from one of them.",
                detail={"field": "limits"},
            )
    _check_counts(f"step {step} and its task", {use.name: use for use in (*task_uses, *to_uses(bound))}.values())


def _check_counts(owner: str, uses: Iterable[LimitUse]) -> None:
    try:
        named_limits.check_counts("limits", tuple(uses))
    except InvalidRequest as error:
        raise about(owner, error) from None


def _find_problem(function: Callable[..., Any], parameters: Parameters) -> str | None:
    if inspect.iscoroutinefunction(function):
        return "is an `async def` function, which tq cannot await when it computes a call's limits. Use `def`."
    # A function that receives the whole call must accept it with and without the optional arguments.
    calls = (parameters.required, parameters.names)
    if parameters.passes_by_name(function) or all(_accepts(function, parameters, names) for names in calls):
        return None
    return (
        "does not match the arguments. Name its parameters after some of these: "
        f"{', '.join(parameters.names) or 'none'}."
    )


def _accepts(function: Callable[..., Any], parameters: Parameters, names: list[str]) -> bool:
    args = [name for name in names if name in parameters.positional]
    kwargs = dict.fromkeys(name for name in names if name not in args)
    try:
        with suppress(ValueError):  # Many built-in functions have no signature.
            inspect.signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
