"""Plays the case of a seed, and describes its failure."""

from collections.abc import Callable
from textwrap import indent

from tests.simulation.workflows.cases import Case, generate
from tests.simulation.workflows.scenario import Report, play
from tests.simulation.workflows.shrinking import shrink


def check(seed: int, generator: Callable[[int], Case] = generate) -> None:
    """Raise ``AssertionError`` with a minimal case if the seed's case violates a rule."""
    case = generator(seed)
    report = play(case)
    if report.violation:
        raise AssertionError(explain(seed, case, report))


def explain(seed: int, case: Case, report: Report, *, has_trace: bool = True) -> str:
    """Shrink a failing case, and describe the result."""
    case, report = shrink(case, report)
    details = "\n".join([str(case), *(report.log if has_trace else ())])
    return f"seed {seed}: {report.violation}\n{indent(details, '    ')}"
