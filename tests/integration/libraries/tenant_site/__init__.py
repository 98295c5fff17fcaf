"""A django-tenants site. It is also the app that has the tenant model."""
