import os
from contextlib import nullcontext

from django.db import connection
from django.http import JsonResponse
from django.urls import path
from django_tenants.utils import schema_context

from tests.integration.libraries.tenant_site.tasks import blocking, coroutine, remind


async def submit(request):
    with schema_context(request.GET["schema"]) if "schema" in request.GET else nullcontext():
        submitted = [await remind.aenqueue(), await blocking.asubmit(), await coroutine.asubmit()]
    return JsonResponse({"pid": os.getpid(), "ids": [each.id for each in submitted]})


async def activate(request):
    connection.set_tenant(request.tenant)
    return JsonResponse({"pid": os.getpid()})


urlpatterns = [path("submit", submit), path("activate", activate)]
