"""Lane numbers and names.

A *lane* holds one queue's ready tasks that have the same type and require the same worker features. Only a session with
that type and all those features can claim from it, so a claim never reads a task that its worker cannot run.

A lane's number identifies it within its queue: it is the type's number plus one bit for each feature. Its name is the
type's name, preceded by the features.
"""

from functools import lru_cache
from typing import Final

from tq.model.enums import Feature

NEEDS_INPUTS: Final = 1 << 31
"""The task receives results from other tasks (``workflows/inputs.py``). Type numbers are far below these bits."""
NEEDS_STEPS: Final = 1 << 30
"""The task has a step log (``durable/step_log.py``)."""
NEEDS_DURABLE: Final = 1 << 29
"""The step log has records that workers before 0.4.0 cannot replay. This bit is only set together with NEEDS_STEPS."""
NEEDS_LIMITS: Final = 1 << 28
"""The task has named limits. The other bits are then not its type and features (``limits/gated_lanes.py``)."""
HANDED_OVER: Final = 1 << 27
"""The task is meant for a fallback worker (``fallback.py``). This bit is only set together with NEEDS_DURABLE."""
ROUTES: Final = 3
"""A handed-over task with a *route* from 1 to this number is meant for only some of the fallback workers."""
_ROUTE_SHIFT: Final = 25

_FEATURE_BITS: Final = (
    (Feature.INPUTS, NEEDS_INPUTS),
    (Feature.STEPS, NEEDS_STEPS),
    (Feature.DURABLE, NEEDS_DURABLE),
    (Feature.LIMITS, NEEDS_LIMITS),
)
_NAMED_BITS: Final = (
    *_FEATURE_BITS,
    (" handed-over", HANDED_OVER),
    (" route+1", 1 << _ROUTE_SHIFT),
    (" route+2", 2 << _ROUTE_SHIFT),
)
_TYPE_MASK: Final = (1 << _ROUTE_SHIFT) - 1
_DURABLE: Final = NEEDS_STEPS | NEEDS_DURABLE
_STEP_BITS: Final = (0, NEEDS_STEPS, _DURABLE, *[_DURABLE | HANDED_OVER | n << _ROUTE_SHIFT for n in range(ROUTES + 1)])
_BIT_COMBINATIONS: Final = tuple([inputs | steps for steps in _STEP_BITS for inputs in (0, NEEDS_INPUTS)])


def type_of(lane: int) -> int:
    """Return a lane's task type number."""
    return lane & _TYPE_MASK


def route_of(lane: int) -> int:
    """Return the route of an ordinary lane, or 0 if it has none."""
    return lane >> _ROUTE_SHIFT & ROUTES


def handover_bits(route: int) -> int:
    """Return the bits that a handover adds to a task's lane."""
    return HANDED_OVER | route << _ROUTE_SHIFT


def lanes_of(type_: int) -> list[int]:
    """Return all possible lanes of a task type."""
    return [type_ | bits for bits in _BIT_COMBINATIONS]


@lru_cache(maxsize=64)
def claimable_lanes(types: tuple[int, ...], features: frozenset[str]) -> set[int]:
    """Return the lanes that a worker with these task types and features can run. Never modify the shared result."""
    missing = sum([bit for feature, bit in _FEATURE_BITS if feature not in features])
    return {type_ | bits for type_ in types for bits in _BIT_COMBINATIONS if not bits & missing}


def required_features(lane: int) -> list[Feature]:
    """Return the worker features that the tasks in a lane require."""
    return [feature for feature, bit in _FEATURE_BITS if lane & bit]


def format_name(lane: int, type_name: str) -> str:
    """Return a lane's name, such as ``" steps resize"`` for the type ``resize`` with the feature ``" steps"``."""
    if lane <= _TYPE_MASK:
        return type_name
    return "".join([f"{name} " for name, bit in _NAMED_BITS if lane & bit]) + type_name


def parse_name(name: str) -> tuple[str, int]:
    """Split a lane's name into the task type's name and the feature bits.

    Each feature starts with a space, which a task type's name cannot.
    """
    bits = 0
    if name.startswith(" "):
        for feature, bit in _NAMED_BITS:
            remainder = name.removeprefix(f"{feature} ")
            if remainder != name:
                name, bits = remainder, bits | bit
    return name, bits
