"""Sample cluster states for tests of node diagnostics."""

from typing import Any

GIB = 1 << 30
DOWN = {"reachable": False, "reason": "Connection refused"}


def copy(
    here: int = 0, whole: int | None = 10, speed: int | None = None, log: int = 0, left_s: int | None = None
) -> Any:
    return {
        "bytes": here,
        "of_bytes": whole,
        "bytes_per_s": speed,
        "log_bytes_per_s": log,
        "left_ms": None if left_s is None else left_s * 1000,
        "is_slow": log > (speed or 0),
    }


def cluster(*statuses: str, **overrides: dict[str, Any]) -> dict[str, Any]:
    """Return the status of nodes n1, n2, … with these membership states. ``overrides`` sets fields by node ID."""
    nodes: list[dict[str, Any]] = []
    for number, one in enumerate(statuses, 1):
        joining = None if one in ("votes", "leaves") else True
        node = {"id": f"n{number}", "reachable": True, "standing": one, "joining": joining}
        nodes.append(node | overrides.get(f"n{number}", {}))
    return {"cluster": {"name": "tq", "leader": "n1", "term": 3, "answered_by": "n1"}, "may_lose": 1, "nodes": nodes}


THREE = ("votes", "votes", "votes")
