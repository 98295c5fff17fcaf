"""Checks that each campaign (see campaigns.py) has completed with the whole workflow of exactly one attempt."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tq import Client
from tq.sim.checkers.history import Violation

RECIPIENTS = 10


def check(client: Client, lines: Sequence[Mapping[str, Any]]) -> Iterator[Violation]:
    mails = defaultdict(set)
    for line in lines:
        if line["what"] == "mailed":
            mails[line["campaign"]].add((line["draft"], line["recipient"], line["id"]))
    for id in (line["campaign"] for line in lines if line["what"] == "announced"):
        drafts, recipients = {draft for draft, *_ in mails[id]}, sorted(recipient for _, recipient, _ in mails[id])
        state = client.get(id).state
        if (state, len(drafts), recipients) != ("completed", 1, list(range(RECIPIENTS))):
            yield Violation("campaign", id, f"it is {state}, and the drafts {sorted(drafts)} reached {recipients}")
