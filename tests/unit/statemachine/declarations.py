"""Builds the rows with which workers declare tasks and hooks."""

from tq.model.hooks import HOOK_STATES
from tq.model.manifest import TaskDeclaration
from tq.model.task_spec import Spec, encode


def declaration(type_="echo", queue="mail", **options):
    return TaskDeclaration(type_, queue, encode(Spec(bytes(16), type_, b"", queue, **options))).to_wire()


def hook(name="after", states=HOOK_STATES, type="echo", queues=("default",), **fields):
    return [type, list(queues), list(states), encode(Spec(bytes(16), name, b"", "hooks", **fields))]
