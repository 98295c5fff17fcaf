"""A broker reports its certificate as an urgent problem only after it has expired."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.integration.cluster.processes import Sandbox
from tests.support.certificates import Signer
from tq import Client
from tq.diagnosis.nodes import find_node_problems


@pytest.mark.parametrize(("days", "urgency"), [(1, "today"), (-1, "now")])
def test_urgency(sandbox: Sandbox, days: int, urgency: str) -> None:
    cert, key = Signer(sandbox.folder).pair("127.0.0.1", not_after=datetime.now(UTC) + timedelta(days=days))
    broker = sandbox.broker({"tls": {"client_cert_file": cert, "client_key_file": key, "clients": "both"}})
    broker.start_ready()
    with Client(broker.address) as client:
        problems = find_node_problems(client.cluster_status())
    assert [problem.urgency for problem in problems if problem.code == "warning"] == [urgency]
