"""Warns about a compensation whose parameters are in another order than those of the work that it reverses."""

from __future__ import annotations

from typing import Final

from tq.app.arguments import Parameters
from tq.util.warn_once import OnceLogger

MISPLACED_MESSAGE: Final = (
    "tq: the compensation %s receives the positional arguments of %s in the same order, so its parameter `%s` gets "
    "argument %d, which is not `%s`. Give both functions the same parameters, or pass the arguments by keyword."
)

_log: Final = OnceLogger()


def warn_if_misplaced(work: Parameters, undo: Parameters, positional_count: int) -> None:
    """Warn, once for each pair, if an argument reaches a parameter of ``undo`` that is named like another of ``work``.

    Other names prove nothing, because a compensation may name its parameters freely.
    """
    for index, name in enumerate(undo.positional[:positional_count]):
        if work.positional[index : index + 1] != [name] and (name in work.positional or name in work.keyword):
            _log.warn((work.name, undo.name), MISPLACED_MESSAGE, undo.name, work.name, name, index + 1, name)
            return
