"""The lines in which tasks of one type stand: not every worker can run all of them.

A task that needs a worker with certain features stands in a line beside that of its type, and only a session that knows
all of them is granted from it. The number of such a line is that of the type with a bit for each feature; for people,
and for who waits for it, the features stand before the type's name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from tq.model.enums import Feature

NEEDS_INPUTS: Final = 1 << 31
"""It takes results of others (``inputs.py``). Numbers of types are far smaller."""
NEEDS_STEPS: Final = 1 << 30
"""It remembers something (``statemachine/durable/step_log.py``)."""

_FEATURE_BITS: Final = ((Feature.INPUTS, NEEDS_INPUTS), (Feature.STEPS, NEEDS_STEPS))
_TYPE_MASK: Final = NEEDS_STEPS - 1
_BIT_COMBINATIONS: Final = (0, NEEDS_INPUTS, NEEDS_STEPS, NEEDS_INPUTS | NEEDS_STEPS)


def type_of(line: int) -> int:
    return line & _TYPE_MASK


def lanes_of(type_: int) -> list[int]:
    return [type_ | bits for bits in _BIT_COMBINATIONS]


def claimable_lanes(types: Iterable[int], features: Collection[str]) -> set[int]:
    """From which who runs these types and knows these features is granted."""
    lines = set(types)
    for feature, bit in _FEATURE_BITS:
        if feature in features:
            lines |= {line | bit for line in lines}
    return lines


def required_features(line: int) -> list[Feature]:
    return [feature for feature, bit in _FEATURE_BITS if line & bit]


def format_name(line: int, type_: str) -> str:
    return "".join([f"{feature} " for feature in required_features(line)]) + type_ if line > _TYPE_MASK else type_


def parse_name(name: str) -> tuple[str, int]:
    """The type, and the bits of what its worker must know."""
    bits = 0
    if name.startswith(" "):
        for feature, bit in _FEATURE_BITS:
            short = name.removeprefix(f"{feature} ")
            if short != name:
                name, bits = short, bits | bit
    return name, bits
