"""The members of a group as a graph: what waits stands to the right of what it waits for.

Members that have to do with each other are laid out together, in layers by their longest way from a beginning. These
blocks are then put side by side like words on a page, so that many lone tasks are a grid, in their order. A layer that
is too high becomes several columns in a frame, and lines go to the frame: hundreds of them would hide what they are to
show.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from graphlib import TopologicalSorter
from typing import Final

import attrs

from tq.client.models import TaskInfo

NODE_WIDTH: Final = 132
NODE_HEIGHT: Final = 26
GAP_X: Final = 28
GAP_Y: Final = 8
FRAME_PADDING: Final = 5
"""From what is in it."""
COLUMNS_MAX: Final = 7
"""As many as fit on the page; a longer chain makes it wider."""
ROWS_MIN: Final = 12
"""Up to here what runs at the same time stands in one column."""
LABEL_CHARS_MAX: Final = 16


@attrs.frozen
class Box:
    """x, y: its upper left corner."""

    x: float
    y: float
    width: float
    height: float

    def expand(self, by: float) -> Box:
        return Box(self.x - by, self.y - by, self.width + 2 * by, self.height + 2 * by)


@attrs.frozen
class Node:
    task: TaskInfo
    box: Box

    @property
    def label(self) -> str:
        """The end of a long name tells more than its beginning."""
        name = self.task.type
        while len(name) > LABEL_CHARS_MAX and "." in name:
            name = name.partition(".")[2]
        return name if len(name) <= LABEL_CHARS_MAX else f"…{name[1 - LABEL_CHARS_MAX :]}"


@attrs.frozen
class Edge:
    """on: success, failure or done. path: ``d`` of it."""

    on: str
    path: str


@attrs.frozen
class Graph:
    nodes: list[Node] = attrs.field(factory=list)
    edges: list[Edge] = attrs.field(factory=list)
    frames: list[Box] = attrs.field(factory=list)

    @property
    def width(self) -> float:
        return max(node.box.x for node in self.nodes) + NODE_WIDTH

    @property
    def height(self) -> float:
        return max(node.box.y for node in self.nodes) + NODE_HEIGHT


@attrs.frozen
class _Component:
    """In columns and rows. frames: left, top, right and bottom of each; frame_of: which of them a task is in."""

    positions: dict[str, tuple[float, float]] = attrs.field(factory=dict)
    frames: list[tuple[float, float, float, float]] = attrs.field(factory=list)
    frame_indexes: dict[str, int] = attrs.field(factory=dict)

    @property
    def columns(self) -> int:
        return 1 + int(max(column for column, _row in self.positions.values()))

    @property
    def rows(self) -> int:
        return 1 + int(max(row for _column, row in self.positions.values()))


def build_graph(members: Sequence[TaskInfo]) -> Graph:
    by_id = {task.id: task for task in members}
    parents = {task.id: [id for id, _on in task.depends_on if id in by_id] for task in members}
    found = Graph()
    boxes: dict[str, Box] = {}
    left = top = shelf_rows = 0
    for ids in _find_components(parents):
        block = _lay_out_component(ids, parents)
        if left and left + block.columns > COLUMNS_MAX:
            left, top, shelf_rows = 0, top + shelf_rows, 0
        frames = [_build_box(left + a, top + b, left + c, top + d).expand(FRAME_PADDING) for a, b, c, d in block.frames]
        found.frames.extend(frames)
        for id, (column, row) in block.positions.items():
            box = _build_box(left + column, top + row, left + column, top + row)
            found.nodes.append(Node(by_id[id], box))
            boxes[id] = frames[block.frame_indexes[id]] if id in block.frame_indexes else box
        left += block.columns
        shelf_rows = max(shelf_rows, block.rows)
    lines = {(on, boxes[id], boxes[task.id]): None for task in members for id, on in task.depends_on if id in boxes}
    found.edges.extend([Edge(on, _build_edge_path(parent, child)) for on, parent, child in lines])
    return found


def _find_components(parents: Mapping[str, Sequence[str]]) -> list[list[str]]:
    """The ids that hang together, each block and the blocks in the order of submission."""
    near: dict[str, list[str]] = {id: list(ids) for id, ids in parents.items()}
    for id, ids in parents.items():
        for parent in ids:
            near[parent].append(id)
    block_of: dict[str, int] = {}
    for at, first in enumerate(parents):
        waiting = [] if first in block_of else [first]
        while waiting:
            id = waiting.pop()
            if id not in block_of:
                block_of[id] = at
                waiting += near[id]
    blocks: dict[int, list[str]] = {}
    for id in parents:
        blocks.setdefault(block_of[id], []).append(id)
    return list(blocks.values())


def _lay_out_component(ids: Sequence[str], parents: Mapping[str, Sequence[str]]) -> _Component:
    level: dict[str, int] = {}
    for id in TopologicalSorter({id: parents[id] for id in ids}).static_order():
        level[id] = 1 + max((level[parent] for parent in parents[id]), default=-1)
    layers = [[id for id in ids if level[id] == at] for at in range(1 + max(level.values()))]
    rows = _choose_row_count(layers)
    block = _Component()
    column = 0
    for layer in layers:
        layer.sort(key=lambda id: _average([block.positions[parent][1] for parent in parents[id]]))
        high = min(rows, len(layer))
        top = (rows - high) / 2
        block.positions.update({id: (column + at // high, top + at % high) for at, id in enumerate(layer)})
        columns = -(-len(layer) // high)
        if columns > 1:
            block.frame_indexes.update(dict.fromkeys(layer, len(block.frames)))
            block.frames.append((column, top, column + columns - 1, top + high - 1))
        column += columns
    return block


def _choose_row_count(layers: Sequence[Sequence[str]]) -> int:
    """Few enough for the eye, but it has to fit on the page."""
    most = max(map(len, layers))
    fits = (rows for rows in range(ROWS_MIN, most) if sum(-(-len(layer) // rows) for layer in layers) <= COLUMNS_MAX)
    return next(fits, most)


def _average(rows: Sequence[float]) -> float:
    return sum(rows) / len(rows) if rows else 0.0


def _build_box(left: float, top: float, right: float, bottom: float) -> Box:
    """Round the places from the first column and row to the last ones."""
    x, y = left * (NODE_WIDTH + GAP_X), top * (NODE_HEIGHT + GAP_Y)
    return Box(
        x, y, (right - left) * (NODE_WIDTH + GAP_X) + NODE_WIDTH, (bottom - top) * (NODE_HEIGHT + GAP_Y) + NODE_HEIGHT
    )


def _build_edge_path(parent: Box, child: Box) -> str:
    x, y = parent.x + parent.width, parent.y + parent.height / 2
    to_x, to_y = child.x, child.y + child.height / 2
    half = (to_x - x) / 2
    return f"M{x:g} {y:g}C{x + half:g} {y:g} {to_x - half:g} {to_y:g} {to_x:g} {to_y:g}"
