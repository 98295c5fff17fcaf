"""Lays out tasks as a dependency graph, with each task to the right of its dependencies.

Each connected component is laid out in layers, by the longest path from a task without dependencies. The components
then flow from left to right and wrap like text, so that independent tasks form a grid in submission order.

A layer that is too tall is split into several columns inside a frame. Edges then connect to the frame, because hundreds
of separate edges would hide the structure.
"""

import math
from collections.abc import Mapping, Sequence
from graphlib import TopologicalSorter
from typing import Final

import attrs

from tq.client.models import TaskInfo

NODE_WIDTH: Final = 172
NODE_HEIGHT: Final = 44
GAP_X: Final = 24
GAP_Y: Final = 8
FRAME_PADDING: Final = 5
"""The space between a frame and the nodes inside it."""
COLUMNS_MAX: Final = 6
"""The number of columns that fit on the page. Only a longer chain makes the graph wider."""
ROWS_MIN: Final = 12
"""A layer with at most this many tasks always stays in one column."""


@attrs.frozen
class Box:
    """A rectangle with its upper left corner at ``x`` and ``y``."""

    x: float
    y: float
    width: float
    height: float

    def expand(self, margin: float) -> Box:
        return Box(self.x - margin, self.y - margin, self.width + 2 * margin, self.height + 2 * margin)


@attrs.frozen
class Node:
    task: TaskInfo
    box: Box

    @property
    def label(self) -> str:
        """The task type without its module, or a group's name and size."""
        name = self.task.type.rpartition(".")[2] or self.task.type
        return f"{name} of {self.task.members['total']:,}" if self.task.members else name


@attrs.frozen
class Edge:
    """A dependency. ``on`` is its condition (success, failure or done), and ``path`` is its SVG path data."""

    on: str
    path: str


@attrs.frozen
class Graph:
    nodes: list[Node] = attrs.field(factory=list)
    edges: list[Edge] = attrs.field(factory=list)
    frames: list[Box] = attrs.field(factory=list)

    @property
    def title(self) -> str:
        """The names of the first and the last task, apart from error handlers."""
        steps = [node for node in self.nodes if "failure" not in dict(node.task.depends_on).values()] or self.nodes
        steps = sorted(steps, key=lambda node: node.box.x)
        return " → ".join(dict.fromkeys([steps[0].label, steps[-1].label]))

    @property
    def width(self) -> float:
        return max(node.box.x for node in self.nodes) + NODE_WIDTH

    @property
    def height(self) -> float:
        return max(node.box.y for node in self.nodes) + NODE_HEIGHT


@attrs.frozen
class _Component:
    """The layout of one connected component, in grid units.

    Attributes:
        positions: The column and row of each task ID.
        frames: The left, top, right and bottom cell of each frame.
        frame_indexes: The index in ``frames`` for each task that is inside a frame.
    """

    positions: dict[str, tuple[float, float]] = attrs.field(factory=dict)
    frames: list[tuple[float, float, float, float]] = attrs.field(factory=list)
    frame_indexes: dict[str, int] = attrs.field(factory=dict)

    @property
    def columns(self) -> int:
        return 1 + int(max(column for column, _row in self.positions.values()))

    @property
    def rows(self) -> int:
        return 1 + math.ceil(max(row for _column, row in self.positions.values()))


def build_graph(members: Sequence[TaskInfo]) -> Graph:
    """Lay out a group's members and their dependencies. Dependencies on tasks outside the group are omitted."""
    by_id = {task.id: task for task in members}
    parents = {task.id: [id for id, _on in task.depends_on if id in by_id] for task in members}
    graph = Graph()
    boxes: dict[str, Box] = {}
    left = top = line_height = 0
    for ids in _find_components(parents):
        component = _lay_out_component(ids, parents)
        if left and left + component.columns > COLUMNS_MAX:
            left, top, line_height = 0, top + line_height, 0
        frames = [
            _build_box(left + first_column, top + first_row, left + last_column, top + last_row).expand(FRAME_PADDING)
            for first_column, first_row, last_column, last_row in component.frames
        ]
        graph.frames.extend(frames)
        for id, (column, row) in component.positions.items():
            box = _build_box(left + column, top + row, left + column, top + row)
            graph.nodes.append(Node(by_id[id], box))
            boxes[id] = frames[component.frame_indexes[id]] if id in component.frame_indexes else box
        left += component.columns
        line_height = max(line_height, component.rows)
    # The dictionary serves as an ordered set, which merges duplicate edges.
    connections = {
        (on, boxes[id], boxes[task.id]): None for task in members for id, on in task.depends_on if id in boxes
    }
    graph.edges.extend([Edge(on, _build_edge_path(parent, child)) for on, parent, child in connections])
    return graph


def _find_components(parents: Mapping[str, Sequence[str]]) -> list[list[str]]:
    """Return the task IDs of each connected component. Components and IDs keep their submission order."""
    neighbours: dict[str, list[str]] = {id: list(ids) for id, ids in parents.items()}
    for id, ids in parents.items():
        for parent in ids:
            neighbours[parent].append(id)
    component_of: dict[str, int] = {}
    for index, first in enumerate(parents):
        stack = [] if first in component_of else [first]
        while stack:
            id = stack.pop()
            if id not in component_of:
                component_of[id] = index
                stack += neighbours[id]
    components: dict[int, list[str]] = {}
    for id in parents:
        components.setdefault(component_of[id], []).append(id)
    return list(components.values())


def _lay_out_component(ids: Sequence[str], parents: Mapping[str, Sequence[str]]) -> _Component:
    """Assign grid positions. Each layer is sorted by the average row of its tasks' parents, and centred vertically."""
    level: dict[str, int] = {}
    for id in TopologicalSorter({id: parents[id] for id in ids}).static_order():
        level[id] = 1 + max((level[parent] for parent in parents[id]), default=-1)
    layers = [[id for id in ids if level[id] == index] for index in range(1 + max(level.values()))]
    rows = _choose_row_count(layers)
    if rows == max(map(len, layers)):
        return _lay_out_branches(layers, parents)
    component = _Component()
    column = 0
    for layer in layers:
        layer.sort(key=lambda id: _average([component.positions[parent][1] for parent in parents[id]]))
        height = min(rows, len(layer))
        top = (rows - height) / 2
        component.positions.update(
            {id: (column + index // height, top + index % height) for index, id in enumerate(layer)}
        )
        columns = math.ceil(len(layer) / height)
        if columns > 1:
            component.frame_indexes.update(dict.fromkeys(layer, len(component.frames)))
            component.frames.append((column, top, column + columns - 1, top + height - 1))
        column += columns
    return component


def _lay_out_branches(layers: Sequence[Sequence[str]], parents: Mapping[str, Sequence[str]]) -> _Component:
    """Give each branch its own rows, so that the edge from a short branch does not pass behind a longer one."""
    heights = {id: 0.0 for layer in layers for id in layer}
    for id in reversed(heights):
        heights[id] = max(1, round(heights[id]))
        for parent in parents[id]:
            heights[parent] += heights[id] / len(parents[id])
    rows: dict[str, float] = {}
    for layer in layers:
        by_centre: dict[float, list[str]] = {}
        for id in layer:
            parent_rows = [rows[parent] for parent in parents[id]] or [0]
            by_centre.setdefault(math.floor(min(parent_rows) + max(parent_rows)) / 2, []).append(id)
        free_row = -math.inf
        for centre, siblings in sorted(by_centre.items()):
            free_row = max(free_row, centre - sum(heights[id] for id in siblings) / 2)
            for id in siblings:
                rows[id] = free_row + heights[id] / 2
                free_row += heights[id]
    top = min(rows.values())
    return _Component({id: (column, rows[id] - top) for column, layer in enumerate(layers) for id in layer})


def _choose_row_count(layers: Sequence[Sequence[str]]) -> int:
    """Return the fewest rows, but at least ``ROWS_MIN``, with which the layers fit into ``COLUMNS_MAX`` columns.

    If no split fits or none is needed, return the size of the tallest layer.
    """
    tallest = max(map(len, layers))
    candidates = (
        rows
        for rows in range(ROWS_MIN, tallest)
        if sum(math.ceil(len(layer) / rows) for layer in layers) <= COLUMNS_MAX
    )
    return next(candidates, tallest)


def _average(rows: Sequence[float]) -> float:
    return sum(rows) / len(rows) if rows else 0.0


def _build_box(left: float, top: float, right: float, bottom: float) -> Box:
    """Return the pixel rectangle that encloses a range of grid cells, including the last column and row."""
    x, y = left * (NODE_WIDTH + GAP_X), top * (NODE_HEIGHT + GAP_Y)
    return Box(
        x, y, (right - left) * (NODE_WIDTH + GAP_X) + NODE_WIDTH, (bottom - top) * (NODE_HEIGHT + GAP_Y) + NODE_HEIGHT
    )


def _build_edge_path(parent: Box, child: Box) -> str:
    """Return the SVG path of a line from the parent's right edge to the child's left edge. It bends at its end."""
    x, y = parent.x + parent.width, parent.y + parent.height / 2
    to_x, to_y = child.x, child.y + child.height / 2
    bend_x = max(x, to_x - GAP_X)
    middle_x = (bend_x + to_x) / 2
    return f"M{x:g} {y:g}H{bend_x:g}C{middle_x:g} {y:g} {middle_x:g} {to_y:g} {to_x:g} {to_y:g}"
