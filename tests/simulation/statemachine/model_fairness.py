"""The reference model for fairness keys: tasks are served in rounds, with one task per key in each round."""

from dataclasses import dataclass, field

from tests.simulation.statemachine.model_key_limits import Key, keys_of
from tq.model.enums import State
from tq.model.task_spec import Spec
lazy from tests.simulation.statemachine.model import Model, Task

FIRST_ORDINAL = 1 << 20


@dataclass
class Line:
    """The rounds of the tasks that wait for one key limit at one priority."""

    current: int
    top: int = 0
    last_rounds: dict[str | None, int] = field(default_factory=dict)


class Fairness:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.next_ordinals: dict[str, int] = {}  # The next position in a round, for each queue with fair keys
        self.current_rounds: dict[tuple[str, int], int] = {}  # Keyed by (queue, priority)
        self.grants_while_overdue: dict[str, int] = {}  # Grants made while a task has exceeded wait_max
        self.has_overdue_task = False  # At the latest predicted grant
        self.last_rounds: dict[tuple[str, int, str | None], int] = {}  # Keyed by (queue, priority, fair key)
        self.lines: dict[tuple[Key, int], Line] = {}  # Keyed by (limit, priority)

    def submit(self, spec: Spec) -> None:
        if spec.fair_key is not None:
            self.next_ordinals.setdefault(spec.queue, FIRST_ORDINAL)

    def assign_position(self, task: Task) -> tuple[int, int] | None:
        spec, model = task.spec, self.model
        if spec.queue not in self.next_ordinals:
            return None
        line = (spec.queue, spec.priority)
        if line not in self.current_rounds:
            task.state = State.WAITING  # The task is not queued yet
            shown = [model.tasks[id] for id in model.key_limits.ready_ids()]
            rounds = [other.position[0] for other in shown if (other.spec.queue, other.spec.priority) == line]
            self.current_rounds[line] = min(rounds, default=model.index)
            self.last_rounds[*line, None] = model.index - 1
        last = self.last_rounds.get((*line, spec.fair_key), -1)
        round_ = self._round_in_backlog(task, self.current_rounds[line]) or max(self.current_rounds[line], last + 1)
        self.last_rounds[*line, spec.fair_key] = max(last, round_)
        for key in keys_of(spec):
            limit_line = self.lines[key, spec.priority]
            limit_line.top, limit_line.last_rounds[spec.fair_key] = max(limit_line.top, round_), round_
        self.next_ordinals[spec.queue] += 1
        return round_, self.next_ordinals[spec.queue] - 1

    def _round_in_backlog(self, task: Task, queue_round: int) -> int | None:
        """Return the task's round in the backlog of a limit that its queue has passed by, if it falls within that."""
        floors, tops, turns = [], [], []
        for key in keys_of(task.spec):
            rounds = self._waiting_rounds(task, key)
            if not rounds or (key, task.spec.priority) not in self.lines:
                self.lines[key, task.spec.priority] = Line(queue_round if rounds else 0)
                continue
            line = self.lines[key, task.spec.priority]
            if (last := line.last_rounds.get(task.spec.fair_key, -1)) >= line.current:
                turns.append(last + 1)
            if (floor := max(min(rounds), line.current)) < queue_round:
                floors.append(floor)
                tops.append(line.top)
        round_ = max([min(floors, default=queue_round), *turns])
        return round_ if round_ <= max(tops, default=-1) else None

    def _waiting_rounds(self, task: Task, key: Key) -> list[int]:
        return [
            other.position[0]
            for other in self.model.tasks.values()
            if other is not task
            and other.state is State.PENDING
            and other.spec.priority == task.spec.priority
            and key in keys_of(other.spec)
            and self.model.key_limits.holds_order_key(other)
        ]

    def keep_position(self, task: Task) -> None:
        for key in keys_of(task.spec):
            if not self._waiting_rounds(task, key):
                self.lines.pop((key, task.spec.priority), None)

    def start(self, task: Task) -> None:
        for key in keys_of(task.spec):
            if (limit_line := self.lines.get((key, task.spec.priority))) is not None:
                limit_line.current = max(limit_line.current, task.position[0])
        line = (task.spec.queue, task.spec.priority)
        if line in self.current_rounds:
            self.current_rounds[line] = max(task.position[0], self.current_rounds[line])

    # ---- priority aging ----------------------------------------------------------------------------

    def pick_aged_task(self, ready: list[Task], queues: list[str]) -> Task | None:
        """Count a grant among the ``ready`` tasks. On every tenth, return the overdue task that receives it."""
        overdue_task, self.has_overdue_task = None, False
        for queue in queues:
            wait_max = self.model.settings(queue).get("wait_max_ms")
            heads: dict[object, Task] = {}
            for task in sorted([task for task in ready if task.spec.queue == queue], key=lambda task: task.position):
                heads.setdefault((task.lane, task.spec.priority), task)
            oldest = min(heads.values(), key=lambda task: (task.ready_since, task.position), default=None)
            if wait_max is None or oldest is None or self.model.time - oldest.ready_since <= wait_max:
                self.grants_while_overdue.pop(queue, None)
                continue
            self.has_overdue_task = True
            self.grants_while_overdue[queue] = self.grants_while_overdue.get(queue, 0) + 1
            if self.grants_while_overdue[queue] >= 10 and overdue_task is None:
                overdue_task = oldest
                del self.grants_while_overdue[queue]
        return overdue_task

    def forget(self, queue: str) -> None:
        """Discard the state of a queue that is no longer in use."""
        del self.next_ordinals[queue]
        self.current_rounds = {line: now for line, now in self.current_rounds.items() if line[0] != queue}
        self.last_rounds = {key: last for key, last in self.last_rounds.items() if key[0] != queue}
        self.lines = {key: line for key, line in self.lines.items() if key[0][1] != queue}
