"""Creates the site's tables and tenants."""

import django

if __name__ == "__main__":
    django.setup()
    from django.db import connection

    from tests.integration.libraries.tenant_site.models import Customer, Domain

    with connection.schema_editor() as editor:
        editor.create_model(Customer)
        editor.create_model(Domain)
    for name in ("public", "acme", "bolt"):
        connection.cursor().execute(f"CREATE SCHEMA IF NOT EXISTS {name}")
        Domain.objects.create(domain=name, tenant=Customer.objects.create(schema_name=name))
