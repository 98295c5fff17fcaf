"""The shop's views and URLs. A real shop must also authenticate its customers."""

from django.contrib.admin.views.decorators import staff_member_required
from django.contrib.auth.views import LoginView
from django.core.files.storage import default_storage
from django.db import transaction
from django.http import FileResponse, JsonResponse
from django.shortcuts import get_object_or_404, render
from django.urls import path, re_path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from store.models import Order
from store.tasks import confirm_payment, export_orders, fulfil, percent, send_receipt
from tq import BrokerUnavailable, InvalidState, NotFound, WaitTimeout
from tq.contrib.django import app
from tq.contrib.web import WebUI

ui = WebUI(app, "/tq", site_url="/exports")


@require_POST
@transaction.atomic
def checkout(request):
    order = Order.objects.create(email=request.POST["email"])
    fulfil.submit(order.pk)
    return JsonResponse({"order": order.pk})


@require_POST
@transaction.atomic
def pay(request, order):
    """Handle the payment provider's callback, which may arrive more than once."""
    if Order.objects.filter(pk=order, status="unpaid").update(status="paid"):
        send_receipt.enqueue(order)
        confirm_payment.submit(order)
    return show_order(request, order)


def show_order(request, order):
    return JsonResponse({"status": get_object_or_404(Order, pk=order).status})


def export(request):
    if request.method == "POST":
        return JsonResponse({"id": export_orders.submit().id})
    return render(request, "export.html")


def export_progress(request, id):
    state, done = "pending", 0
    try:
        state = export_orders.handle(id).status().state
        done = 100 if state == "completed" else percent.get(id)
    except NotFound:
        pass  # The task may still be in the outbox.
    except WaitTimeout, InvalidState:
        pass  # The task has not set the value.
    except BrokerUnavailable:
        pass  # The page keeps polling.
    return JsonResponse({"state": state, "percent": done})


def download(request, id):
    return FileResponse(default_storage.open(export_orders.handle(id).result(timeout=5)), as_attachment=True)


@csrf_exempt  # tq rejects forms from other sites itself.
@staff_member_required(login_url="/login")
def tq_ui(request, path):
    role = "operator" if request.user.is_superuser else "viewer"
    return ui.django(request, path, user=request.user.get_username(), role=role)


urlpatterns = [
    path("orders", checkout),
    path("orders/<int:order>", show_order),
    path("orders/<int:order>/payment", pay),
    path("exports", export),
    path("exports/<uuid:id>", export_progress),
    path("exports/<uuid:id>/file", download),
    path("login", LoginView.as_view(template_name="login.html")),
    re_path(r"^tq/(.*)$", tq_ui),
]
