"""Client middleware for the tests of routes and repeats."""

import itertools
from contextlib import contextmanager
from contextvars import ContextVar

import attrs

from tq import ClientMiddleware, Fatal

TENANT = ContextVar("tenant", default="public")
SPAN = ContextVar("span", default=None)


class SendTenant(ClientMiddleware):
    def before_submit(self, spec):
        if "reject" in spec.tags:
            raise Fatal("rejected by middleware")
        priority = 1 if "change" in spec.tags else spec.priority
        return attrs.evolve(spec, priority=priority, headers={**(spec.headers or {}), "tenant": TENANT.get()})


@contextmanager
def tenant(name):
    token = TENANT.set(name)
    try:
        yield
    finally:
        TENANT.reset(token)


class Recorder(ClientMiddleware):
    def __init__(self):
        self.before, self.after, self.requests = [], [], []

    def before_submit(self, spec):
        self.before.append(spec.type)
        return attrs.evolve(spec, headers={**(spec.headers or {}), "request": str(len(self.before))})

    def after_submit(self, spec, submitted):
        self.after.append(spec.type)

    def around(self, verb, steps):
        self.requests.append(verb)
        return steps


class Spans(ClientMiddleware):
    """Finds the state of `before_submit` again through both the spec's identity and a context variable."""

    def __init__(self):
        self.tokens, self.ended = {}, []

    def before_submit(self, spec):
        self.tokens[id(spec)] = SPAN.set(spec.type)
        return spec

    def after_submit(self, spec, submitted):
        self.ended.append(SPAN.get())
        SPAN.reset(self.tokens.pop(id(spec)))


class RequestId(ClientMiddleware):
    volatile_headers = ("request",)
    numbers = itertools.count()

    def before_submit(self, spec):
        return attrs.evolve(spec, headers={**(spec.headers or {}), "request": str(next(self.numbers))})
