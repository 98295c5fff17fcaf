"""Explanations and problems, as their readers see them."""

from typing import Any

from tq.diagnosis.findings import Problem
from tq.diagnosis.queues import check_queue
from tq.diagnosis.task_rules import write_explanation
from tq.model.explain_facts import WireFacts
from tq.statemachine.explanation import task


def list_queue_problems(queue: Any, workers: Any) -> list[Problem]:
    return [finding.problem for finding in check_queue(queue, workers)]


def explain(*arguments: Any) -> tuple[str, WireFacts]:
    """Return the sentence and the facts that a broker would send. The arguments are those of the state machine."""
    clauses, facts = task.explain(*arguments)
    return write_explanation(clauses, facts), facts
