"""A task that returns other calls in every attempt, in a workflow that takes several requests.

It extends the app of documents.py, and records its effects in the same ledger. campaign_checks.py checks them.
"""

import random
import uuid
from importlib import import_module
from importlib.util import find_spec

from tests.tools.torture import work
from tests.tools.torture.campaign_checks import RECIPIENTS
from tests.tools.torture.documents import app
from tests.tools.torture.orders import LEDGER, RETRY
from tq import current, group
from tq.errors import TqError

# The previous release runs this module too.
workflow_submit = import_module("tq.calls.submit" if find_spec("tq.calls") else "tq.app.workflows.submit")
workflow_submit.BATCH_BYTES_MAX = 200  # A request then holds three mails. The orders' groups still fit into one.


@app.task(queue=work.PARTS, retry=RETRY)
def mail(campaign: str, draft: int, recipient: int) -> None:
    LEDGER.write("mailed", campaign=campaign, draft=draft, recipient=recipient, id=current().id)


@app.task(queue=work.ORDERS, retry=RETRY)
def campaign(name: str) -> None:
    return group(mail.task(name, current().fence, recipient) for recipient in range(RECIPIENTS))


def submit(rng: random.Random) -> None:
    id = str(uuid.UUID(bytes=work.new_id(rng)))
    try:
        campaign.options(id=id).submit(id)
    except TqError:
        return  # The outcome is unknown, so the campaign is not checked.
    LEDGER.write("announced", campaign=id)
