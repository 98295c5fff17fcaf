import attrs
from django.db import connection

from tq import ClientMiddleware


class SendSchema(ClientMiddleware):
    def before_submit(self, spec):
        return attrs.evolve(spec, headers={**(spec.headers or {}), "schema": connection.schema_name})
