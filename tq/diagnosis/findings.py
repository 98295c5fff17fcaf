"""What a rule is, and the findings that it makes. ``rules.py`` has the rules themselves."""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final, Literal, NamedTuple

import attrs

from tq.diagnosis.templates import fill, fill_command

Urgency = Literal["now", "today"]
STATUS_COMMAND: Final = "tq cluster-status"
"""The command to suggest when there is no specific fix."""
URGENT_WEIGHT: Final = 100
"""When ranking problems, a task with an urgent problem counts as this many tasks with a non-urgent one."""


@attrs.frozen
class Problem:
    """A problem that needs an operator's attention, as returned by ``Embedded.problems``.

    Attributes:
        code: A stable identifier for programs, such as ``disk``, ``dead``, ``no_worker`` or ``unchecked``.
        urgency: ``now`` for an urgent problem, and ``today`` for one that can wait.
        text: A description. For a node's problem, it omits the node's name.
        about: The affected node, queue or worker, or an empty string for the whole cluster.
        since: The Unix time at which the problem began, if known.
        action: The suggested fix.
        command: The command for that fix.
        tasks: A filter that matches the affected tasks, if they can be retried.
        count: The number of affected tasks. It is 0 for a node's problem, a deliberate pause or handled failures.
    """

    code: str
    urgency: Urgency
    text: str
    about: str = ""
    since: float | None = None
    action: str = ""
    command: str = ""
    tasks: dict[str, str] = attrs.field(factory=dict)
    count: int = 0

    def __str__(self) -> str:
        """Return the description, prefixed with the affected node, queue or worker (``about``) unless it names that.

        Problems about dead or failing tasks get no prefix, because their error identifies them better than their queue.
        """
        return (
            self.text if self.code in ("dead", "failing") or self.about in self.text else f"{self.about}: {self.text}"
        )


class Severity(Enum):
    """A finding's urgency, and whether it makes ``tq doctor`` fail."""

    URGENT = "now", True
    FAULT = "today", True
    ALERT = "now", False
    NOTE = "today", False

    def __init__(self, urgency: Urgency, is_failure: bool) -> None:
        self.urgency = urgency
        self.is_failure = is_failure


class Suggestion(NamedTuple):
    """A piece of advice that starts in lower case, and the command that goes with it, if any."""

    text: str
    command: str = ""

    def __str__(self) -> str:
        return f"{self.text}: `{self.command}`" if self.command else self.text


@attrs.frozen
class Remedy:
    """The templates of a suggestion. ``embedded`` replaces them if the workers are part of an application."""

    action: str = ""
    command: str = ""
    embedded: Remedy | None = None

    def suggest(self, fields: Mapping[str, object], *, is_embedded: bool = False) -> Suggestion:
        remedy = self.embedded if is_embedded and self.embedded is not None else self
        return Suggestion(fill(remedy.action, fields), fill_command(remedy.command, fields))


@attrs.frozen
class Rule:
    """One kind of finding.

    Attributes:
        code: The problem's stable code, which several rules can share.
        sentence: The template (``templates.py``) of the description.
        is_about_node: Whether a finding's ``about`` names a node, and its sentence omits that name.
        is_in_metric: Whether brokers count the findings in ``tq_problems``.
    """

    code: str
    severity: Severity
    sentence: str
    remedy: Remedy = Remedy()
    is_about_node: bool = False
    is_in_metric: bool = True

    def find(
        self,
        about: str = "",
        *,
        count: int = 0,
        since: float | None = None,
        tasks: dict[str, str] | None = None,
        severity: Severity | None = None,
        remedy: Remedy | None = None,
        is_embedded: bool = False,
        **fields: object,
    ) -> Finding:
        """Return a finding. ``Problem`` describes the first arguments, which are also fields of the templates.

        ``severity`` and ``remedy`` replace the rule's usual ones.
        """
        fields |= {"about": about, "count": count, "tasks": tasks}
        severity = severity or self.severity
        action, command = (remedy or self.remedy).suggest(fields, is_embedded=is_embedded)
        text = fill(self.sentence, fields)
        problem = Problem(self.code, severity.urgency, text, about, since, action, command, tasks or {}, count)
        return Finding(self, severity, problem)


class Finding(NamedTuple):
    """A problem, with the rule that has found it."""

    rule: Rule
    severity: Severity
    problem: Problem


def rank(findings: Iterable[Finding | None]) -> list[Finding]:
    """Return the findings with the most severe first.

    Urgent problems of the cluster itself come first. Problems that affect tasks follow, with the most tasks first and
    then the oldest first. Each task of an urgent problem counts ``URGENT_WEIGHT`` times. Problems that affect no tasks
    come last.
    """

    def sort_key(finding: Finding) -> tuple[int, int, float]:
        problem, is_urgent = finding.problem, finding.problem.urgency == "now"
        if not problem.count:
            return 0 if is_urgent else 2, 0, problem.since or 0.0
        return 1, -problem.count * (URGENT_WEIGHT if is_urgent else 1), problem.since or 0.0

    return sorted(filter(None, findings), key=sort_key)


def rank_problems(findings: Iterable[Finding | None]) -> list[Problem]:
    return [finding.problem for finding in rank(findings)]


def format_fix(problem: Problem) -> str:
    """Return the problem's suggested fix as a sentence to append to its text, or an empty string."""
    if not problem.action:
        return ""
    # Do not suggest `tq cluster-status`, because the user is already reading its output.
    command = "" if problem.command in ("", STATUS_COMMAND) else f": `{problem.command}`"
    return f". {problem.action[0].upper()}{problem.action[1:]}{command}"
