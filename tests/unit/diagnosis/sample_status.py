"""Sample nodes, queues and workers for tests of diagnostics."""

import re
from typing import Any

import attrs

from tq.client.models import FailureGroup, QueueInfo, WorkerInfo

NODE = {"id": "n1", "role": "leader", "reachable": True, "lag": 0, "version": "2.0"}
HEALTHY_STATUS: dict[str, Any] = {"cluster": {"leader": "n1"}, "may_lose": 0, "nodes": [NODE]}
WORKER = WorkerInfo("s", "w1", ("send",), ("mail",), 0, 1.0, 2.0, False, {}, {})
MAIL = QueueInfo("mail", pending={"normal": 7}, oldest_ready_at=100.0, oldest_ready_age=1.0)
DEAD = FailureGroup("mail", "send", "smtplib.Away", "shop/mail.py:send", 412, 3, 1.0, 9.0, "no answer", "id")

CHARGES = FailureGroup(
    "pay", "charge", "shop.CardRefused", "shop/pay.py:charge", 700, 0, 1.0, 9.0, "no", "id", (90, 310, 300)
)
TYPO = attrs.evolve(MAIL, name="emial", pending={"normal": 2}, oldest_ready_at=0.5)

CLUSTER_TERMS = re.compile(r"leader|majorit|quorum|elect(ed|ion)|tq worker|start (a|more|the) worker", re.IGNORECASE)
"""Words that do not help the owner of an embedded application."""
