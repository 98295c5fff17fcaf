"""The test writes the module ``tenancy`` from the manual."""

import os

SITE = __package__
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], f"{SITE}.views"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "django.contrib.auth", "tq.contrib.django", SITE]
INSTALLED_APPS, TENANT_APPS = SHARED_APPS, ["django.contrib.contenttypes"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "tenant_site.Customer", "tenant_site.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DATABASES = {
    "default": {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": "postgres",
        "USER": "tq",
        "HOST": os.environ["SOCKET_DIRECTORY"],
    }
}
MIDDLEWARE = ["django_tenants.middleware.main.TenantMainMiddleware", "tenancy.remember_tenant"]
OPTIONS = {
    "runtime": "asyncio",
    "middleware": ["tenancy.SendTenant", f"{SITE}.middleware.SendSchema"],
    "worker_middleware": ["tenancy.SelectTenant"],
}
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend", "OPTIONS": OPTIONS}}
