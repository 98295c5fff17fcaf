"""Finds out whether a page can show the current state, and where the user can look instead."""

import ipaddress
from contextlib import suppress
from typing import Final, cast
from urllib.parse import urlsplit

import attrs

from tq.diagnosis.nodes import find_node_problems
from tq.errors import NotFound, PermissionDenied, TqError, Unauthenticated
from tq.model.enums import NO_PARTS
from tq.model.status import ClusterStatus, NodeStatus
from tq.web.brief_connections import PROBED_ID
from tq.web.request_context import RequestContext
from tq.web.ui.health_summary import OUTAGES

PROBE_TIMEOUT_S: Final = 0.5
ADDRESSES_TTL_S: Final = 60.0
CUT_OFF: Final = "This node cannot reach the cluster's leader."


@attrs.frozen
class Freshness:
    """What a page says about the age of its data.

    Attributes:
        outage: The sentence that says why the node receives no updates, or an empty string if it does.
        other_pages: The URL of each other node's web UI, by the node's ID.
    """

    outage: str = ""
    other_pages: dict[str, str] = attrs.field(factory=dict)


async def check_freshness(context: RequestContext, known_pages: dict[str, str] | None) -> Freshness:
    """Ask the leader for a sign of life. The cluster's status takes longer, because it waits for every node.

    ``known_pages`` remembers the URLs, which unreachable nodes do not report. Without it, a page gets no links.
    """
    cache = context.cache
    outage = await cache.get_or_fetch("outage", lambda: _find_outage(context))
    if known_pages is None:
        return Freshness(outage)
    status = await cache.get_or_fetch("addresses", lambda: _fetch_status(context), ADDRESSES_TTL_S)
    return Freshness(outage, {} if status is None else list_other_pages(status, known_pages))


def list_other_pages(status: ClusterStatus, known_pages: dict[str, str]) -> dict[str, str]:
    others = [node for node in status["nodes"] if node["id"] != status["cluster"]["answered_by"]]
    known_pages |= {node["id"]: url for node in others if (url := _locate_page(node))}
    return {node["id"]: known_pages[node["id"]] for node in others if node["id"] in known_pages}


async def _find_outage(context: RequestContext) -> str:
    try:
        with suppress(NotFound, PermissionDenied):
            await context.client.get(PROBED_ID, parts=NO_PARTS, linearizable=True, timeout=PROBE_TIMEOUT_S)
    except Unauthenticated:
        raise
    except TqError:
        status = await _fetch_status(context)  # A leader that is only slow is no outage.
        return CUT_OFF if status is None else _describe_outage(status)
    return ""


def _describe_outage(status: ClusterStatus) -> str:
    for problem in find_node_problems(status):
        if problem.code in OUTAGES:
            return OUTAGES[problem.code][0]
    own = [node for node in status["nodes"] if node["id"] == status["cluster"]["answered_by"]]
    return CUT_OFF if any(node.get("without_leader_ms") is not None for node in own) else ""


async def _fetch_status(context: RequestContext) -> ClusterStatus | None:
    with suppress(PermissionDenied):
        return cast(ClusterStatus, await context.client.cluster_status())
    return None


def _locate_page(node: NodeStatus) -> str | None:
    """Return the URL of a node's web UI, unless only the node's own machine can open it."""
    if not (url := node.get("page")):
        return None
    page, host = urlsplit(url), node["address"].rpartition(":")[0]
    if (listening := _parse_ip(page.hostname or "")) is not None and listening.is_unspecified:
        return f"{page.scheme}://{host}:{page.port}"
    return url if _is_local(host) or not _is_local(page.hostname or "") else None


def _is_local(host: str) -> bool:
    return host == "localhost" or ((address := _parse_ip(host)) is not None and address.is_loopback)


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with suppress(ValueError):
        return ipaddress.ip_address(host.strip("[]"))
    return None
