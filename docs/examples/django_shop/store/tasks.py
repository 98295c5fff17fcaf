"""Mail, a nightly job, an export with progress, and an order that waits for its payment."""

import csv
import io
import logging
from contextlib import suppress

from django.conf import settings
from django.core.files.storage import default_storage
from django.core.mail import send_mail
from django.tasks import task

from store.models import Order
from tq import Retry, WaitTimeout, step
from tq.contrib.django import app, options

PAYMENT_SECONDS = 3 * 86_400

log = logging.getLogger(__name__)
payment = app.promise("payment", bool, expires_in=2 * PAYMENT_SECONDS)
percent = app.value("percent", int)


@task()
@options(retry=Retry(max_attempts=8), retry_on=OSError, timeout=60)  # SMTP errors are subclasses of OSError.
def send_receipt(order):
    send_mail(f"Receipt for order {order}", "Thank you.", None, [Order.objects.get(pk=order).email])


@app.cron("0 2 * * *", tz=settings.TIME_ZONE)
@task()
@options(timeout=600)  # A run that hangs would make the schedule skip the following ones.
def delete_expired_orders():
    Order.objects.filter(status="expired").delete()


@app.task(timeout=600)
def export_orders() -> str:
    rows = Order.objects.order_by("pk").values_list("pk", "email", "status")
    output = io.StringIO()
    for done, row in enumerate(rows):
        csv.writer(output).writerow(row)
        if done % 100 == 0:
            percent.set(100 * done // len(rows))
    return default_storage.save("orders.csv", output)


@app.task
def confirm_payment(order: int) -> None:
    """Complete the promise. A view cannot do that in its transaction, because a rollback would not undo it."""
    payment.complete(str(order), True)


@step
def ship_or_expire(order: int) -> None:
    Order.objects.filter(pk=order, status="unpaid").update(status="expired")
    Order.objects.filter(pk=order, status="paid").update(status="shipped")


@app.durable_task(store_log=True)  # The task's page in the web UI shows these lines.
def fulfil(order: int) -> None:
    log.info("order %d is waiting for its payment", order)
    with suppress(WaitTimeout):
        payment.task(key=str(order)).result(timeout=PAYMENT_SECONDS)
        log.info("order %d is paid", order)
    ship_or_expire(order)
