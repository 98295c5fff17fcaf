"""The HTTP routes of a node's health probes."""

from tq.auth.permissions import Permission, QueueScope
from tq.broker.broker import Broker
from tq.broker.core.principal import Principal
from tq.broker.server import health
from tq.raft.membership.bootstrap import Identity


def bootstrap_routes(identity: Identity) -> health.Routes:
    """Return the health routes of a node that has no broker yet: it is live, but not ready.

    The readiness response lists the cluster's initial members that this node is still waiting for.
    """
    return {
        "/health/live": lambda _request: health.json_response(200, {"live": True}),
        "/health/ready": lambda _request: health.json_response(
            503, {"ready": False, "waits_for": identity.awaited_peers}
        ),
    }


def broker_routes(broker: Broker) -> health.Routes:
    """Return the HTTP handlers for the liveness and readiness probes of a running broker."""

    def ready(_request: health.HttpRequest) -> health.HttpResponse:
        status = 200 if broker.is_ready else 503
        return health.json_response(
            status, {"ready": status == 200, "role": broker.node.role.name.lower(), "leader": broker.node.leader_id}
        )

    return {"/health/live": lambda _request: health.json_response(200, {"live": True}), "/health/ready": ready}


def visible_queues(principal: Principal) -> QueueScope | None:
    """Return the queues that a principal may read from ``/metrics``, or None if it lacks the read permission."""
    return principal.queues if principal.permissions & Permission.READ else None
