"""The order in which the tasks of a batch can be judged, if each comes behind those
that it depends on. In linear time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def sort_topologically(parents: Mapping[bytes, Sequence[bytes]]) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """The keys of ``parents``, each behind those that it names, otherwise as they stand; and for each key on a cycle,
    one: that one, or another one that is tied up with it.

    What is named and is no key itself is left aside. Gabow's algorithm.
    """
    order: list[bytes] = []
    cycles: dict[bytes, list[bytes]] = {}
    met: dict[bytes, int] = {}
    knot: list[bytes] = []  # who was met, and may be tied up with who comes yet
    ends: list[bytes] = []  # of each knot in it, who was met first
    done: set[bytes] = set()
    for first in parents:
        if first in done:
            continue
        way = {first: iter(parents[first])}  # in order: each names the next one
        while way:
            here, rest = next(reversed(way.items()))
            if here not in met:
                met[here] = len(met)
                knot.append(here)
                ends.append(here)
            there = next(rest, None)
            if there is None:
                del way[here]
                order.append(here)
                if ends[-1] == here:
                    ends.pop()
                    _pop_component(knot, here, cycles, done)
            elif there in met and there not in done:
                while met[ends[-1]] > met[there]:
                    ends.pop()
                if there in way and here not in cycles:
                    names = list(way)
                    cycle = names[names.index(there) :]
                    cycles |= {name: cycle for name in cycle if name not in cycles}
            elif there in parents and there not in done:
                way[there] = iter(parents[there])
    return order, cycles


def _pop_component(knot: list[bytes], first: bytes, cycles: dict[bytes, list[bytes]], done: set[bytes]) -> None:
    """All from ``first`` on depend on each other, or it stands alone."""
    at = len(knot) - 1
    while knot[at] != first:
        at -= 1
    tied = knot[at:]
    del knot[at:]
    done.update(tied)
    if len(tied) > 1:
        one = next(cycles[name] for name in tied if name in cycles)
        for name in tied:
            cycles.setdefault(name, one)
