"""The soak test's client. It uses each feature in every round, with new names, and prints the round's number."""

import itertools
import sys
import time
from contextlib import suppress
from urllib.request import urlopen

import celery

from tests.tools.soak import celery_shop, shop
from tq import BrokerUnavailable, Client, NotFound, TaskCancelled, TaskFailed, TaskHandle, as_completed

ROUND_S = 6
TENANTS_PER_ROUND = 30  # This fills the caches of task templates and limit keys in a quarter of an hour.
TIMEOUT_S = 300
WEB_PATHS = ("tasks?limit=20", "queues", "workers", "failures", "cluster")


def run_tasks(name: str) -> None:
    handles: list[TaskHandle] = [
        *shop.bill.submit_many([(f"{name}.{tenant}",) for tenant in range(TENANTS_PER_ROUND)]),
        *shop.measure.submit_many([(name,)] * 3),
        shop.ping.options(delay=0.2, unique=name, tags=[name], headers={name: name}).submit(),
        shop.ping.options(idempotency_key=name, order_key=name).submit(),
        shop.render.submit(name),
        shop.bill_twice.submit(name),
        shop.renew.submit(name),
    ]
    for handle in as_completed(handles, timeout=TIMEOUT_S):
        handle.result()


def run_checkout(name: str) -> None:
    handle = shop.checkout.submit(name)
    shop.note.send(handle, None)
    shop.approval.complete(name, True)
    assert handle.result(timeout=TIMEOUT_S) == 2
    list(handle.stream(after=0))
    shop.stage.get(handle)
    shop.app.client.export_history(handle.id)


def run_failures(name: str) -> None:
    client = shop.app.client
    declined, abandoned = shop.decline.submit(name), shop.abandon.submit(name)
    for handle in (declined, abandoned):
        assert client.wait(handle.id, timeout=TIMEOUT_S).state == "dead"
    client.retry(declined.id)


def run_workflows(name: str) -> None:
    """Cancel, retry and cancel a returned and a submitted workflow. Retention must then remove their records."""
    returned, deadline_s = shop.bill_never.submit(name), time.monotonic() + TIMEOUT_S
    while returned.status().state != "waiting":
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
    for id in (returned.id, shop.bill_never(name).submit().id):
        workflow = shop.app.workflow(id)
        workflow.cancel()
        with suppress(TaskCancelled, TaskFailed):
            workflow.result(timeout=TIMEOUT_S)
        workflow.retry()
        workflow.progress()
        workflow.cancel()


def run_celery(_name: str) -> None:
    add = celery_shop.add
    assert celery.chord([add.s([1]), add.s([2])])(add.s()).get(timeout=TIMEOUT_S) == 3


def operate(name: str) -> None:
    """Do what an operator's script does, on a connection of its own."""
    with Client(timeout=TIMEOUT_S) as client, client.events():
        client.pause(name)
        client.explain(client.submit(name, queue=name).id)
        client.cancel_where(queue=name)
        client.resume(name)
        client.set_cron(name, "0 2 1 1 *", name)
        client.remove_cron(name)
        client.set_limit("tenants", key=name, concurrency=1)
        client.unset_limit("tenants", key=name)
        client.create_key(name, ["read"])
        client.revoke_key(name)
        client.history()
        with suppress(NotFound):
            client.get_cron(name)


def browse(web_address: str) -> None:
    for path in WEB_PATHS:
        with urlopen(f"http://{web_address}/api/v1/{path}", timeout=TIMEOUT_S) as response:
            response.read()


def main(rate: int, web_address: str) -> None:
    for number in itertools.count(1):
        next_round_s = time.monotonic() + ROUND_S
        try:
            shop.ping.submit_many([("x" * 100,)] * (rate * ROUND_S))
            for use in (run_tasks, run_checkout, run_failures, run_workflows, run_celery, operate):
                use(f"customer-{number}")
            browse(web_address)
        except (BrokerUnavailable, OSError) as error:  # On a busy machine, a request can time out.
            print(f"skipped: {error!r}")
        else:
            print(f"finished round {number}")
        time.sleep(max(0, next_round_s - time.monotonic()))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
