"""A multi-tenant service that processes documents."""
