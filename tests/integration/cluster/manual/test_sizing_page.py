"""The example in docs/operations/sizing.md that splits work across two clusters."""

from tests.integration.cluster.pages import FILE_NAME, blocks
from tests.integration.cluster.processes import ROOT, eventually
from tq import App, Client
from tq.devserver.processes import TQ_COMMAND


def test_each_app_uses_its_own_cluster_and_survives_an_outage_of_the_other(sandbox):
    orders, mail = sandbox.broker(name="orders"), sandbox.broker(name="mail")
    for language, text in blocks(ROOT / "docs" / "operations" / "sizing.md"):
        if language == "python":
            (sandbox.folder / FILE_NAME.match(text)[1]).write_text(text)
    environ = {"ORDERS_BROKERS": orders.address, "MAIL_BROKERS": mail.address}
    workers = {
        name: sandbox.process(f"{name}-worker", [*TQ_COMMAND, "worker", name], [sandbox.folder], environ)
        for name in ("orders", "mail")
    }
    orders.start_ready()
    for worker in workers.values():
        worker.start()
    with App(orders.address) as app, Client(mail.address) as mail_client:

        @app.task(name="orders.ship")
        def ship(order): ...

        # The orders cluster accepts and starts the task while the mail cluster is down.
        handle = ship.submit(7)
        eventually("the task starts", lambda: handle.status().attempt > 0, workers["orders"])
        mail.start_ready()
        handle.result(timeout=60)
        eventually("the receipt is sent", lambda: "receipt for order 7" in workers["mail"].tail(), workers["mail"])

        assert [task.type for task in app.client.list().tasks] == ["orders.ship"]
        assert [task.type for task in mail_client.list().tasks] == ["mail.send_receipt"]
        assert [worker.types for worker in app.client.workers()] == [("orders.ship",)]
