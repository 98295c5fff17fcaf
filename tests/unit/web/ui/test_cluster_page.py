"""The cluster page's nodes, problems and buttons."""

import re
from typing import Any

from tests.unit.diagnosis.sample_clusters import DOWN, GIB, THREE, cluster, copy
from tq.diagnosis.inspection import list_problems
from tq.diagnosis.nodes import list_newcomers
from tq.model.enums import NODE_KEYS
from tq.system import RealClock
from tq.web.ui.render import Renderer


def shown(status: dict[str, Any]) -> str:
    """As text."""
    keys = dict.fromkeys(NODE_KEYS) | {"uptime_ms": 1_000, "address": "at:7379"}
    status["nodes"] = [keys | node for node in status["nodes"]]
    status["cluster"]["id"] = "c1"
    page = Renderer(RealClock()).render(
        "cluster.html",
        section="/cluster",
        current_path="/cluster",
        can=lambda _: True,
        nav=(),
        form_token="",
        cluster_summary="",
        source=None,
        severity=None,
        flash="",
        is_flash_error=False,
        has_login=False,
        has_nav=True,
        cluster=status,
        newcomers=list_newcomers(status),
        problems=list_problems(status, (), ()),
    )
    return " ".join(re.sub(r"<[^>]*>", " ", page.partition("<main")[2]).split())


def test_page_shows_membership_and_joining_nodes() -> None:
    new = {"id": "n6", "address": "n6:7379", "peer": "n6:7380", "version": "1", "reachable": True, "reason": None}
    copying = {"copy": copy(GIB, 2 * GIB, left_s=60)}
    text = shown(cluster(*THREE, "spare", "leaves", n1={"newcomers": [new]}, n3=DOWN, n4=copying))
    assert re.search(r"n3\b.*Connection refused.*\bn4\b.* tq cluster remove n3", text)
    assert re.search(r"n4 at:7379 \D*1\.0 of 2\.0 GiB\D*1 min", text)
    assert re.search(r"n5 at:7379 [a-z ]*leav", text)
    assert "n6 n6:7379 waiting" in text


def test_only_voters_can_be_made_leader() -> None:
    assert shown(cluster(*THREE)).count("Make leader") == 3
    assert shown(cluster(*THREE, "spare")).count("Make leader") == 3
