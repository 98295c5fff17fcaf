"""The layout of a group's dependency graph."""

from itertools import combinations
from random import Random

import pytest

from tq.client.models import TaskInfo
from tq.web.svg import graph


def task(id: str, *parents: str) -> TaskInfo:
    return TaskInfo(id, "t", "q", "pending", 4, depends_on=tuple((parent, "success") for parent in parents))


def test_task_is_right_of_its_dependencies() -> None:
    layout = graph.build_graph([task("c", "b", "a"), task("a"), task("b", "a"), task("x", "elsewhere")])
    x = {node.task.id: node.box.x for node in layout.nodes}
    assert x["a"] < x["b"] < x["c"]
    assert len(layout.edges) == 3


def test_independent_tasks_form_an_ordered_grid() -> None:
    layout = graph.build_graph([task(str(at)) for at in range(20)])
    assert [node.task.id for node in sorted(layout.nodes, key=lambda node: (node.box.y, node.box.x))] == [
        str(at) for at in range(20)
    ]
    assert layout.width > layout.height


def test_tall_layer_is_framed_and_shares_its_edges() -> None:
    middle = [str(at) for at in range(100)]
    layout = graph.build_graph([task("first"), *[task(id, "first") for id in middle], task("last", *middle)])
    (frame,) = layout.frames
    inner = [node.box for node in layout.nodes if node.task.id in middle]
    assert all(frame.x < box.x and box.x + box.width < frame.x + frame.width for box in inner)
    assert all(frame.y < box.y and box.y + box.height < frame.y + frame.height for box in inner)
    assert len(layout.edges) == 2


@pytest.mark.parametrize("seed", range(10))
def test_nodes_do_not_overlap(seed: int) -> None:
    random = Random(seed)
    tasks = [task(str(at), *{str(random.randrange(at)) for _ in range(random.randrange(3)) if at}) for at in range(120)]
    boxes = [node.box for node in graph.build_graph(tasks).nodes]
    assert len(boxes) == len(tasks)
    assert all(
        abs(one.x - other.x) >= graph.NODE_WIDTH or abs(one.y - other.y) >= graph.NODE_HEIGHT
        for one, other in combinations(boxes, 2)
    )
