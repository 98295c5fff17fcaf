"""Shares a worker's slots among queues that its user has not ordered.

A free slot goes to the queue with the fewest running tasks, and then to the one that has recently used the least time
(``worker/session/queue_loads.py``). The state machine empties a claim's queues in order, so the leader applies this
rule by reordering the claim and reducing its size. Only queues that have ready tasks of the highest priority compete,
so a single backlog gets claims of full size. A queue with short tasks also gets a full claim when it is next, because
it holds no slot for long.

Rejected alternatives:
- With round-robin, long tasks would collect every slot.
- A worker cannot tell which queues compete. It would have to reduce every claim, or return tasks.
"""

import heapq
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from tq.model.queue_loads import QueueLoad
from tq.statemachine.commands import Claim, ClaimAhead


class QueueShares(NamedTuple):
    """A worker's number of slots, and the load of each queue, in the order in which the queues win a tie."""

    concurrency: int
    loads: dict[str, QueueLoad]

    def apply(self, claim: Claim, competing: Collection[str]) -> Claim:
        """Return the claim to propose if the queues in ``competing`` have the most urgent ready tasks."""
        queues, max_n = sorted(self.loads, key=lambda queue: self.loads[queue].slots), claim.max_n
        if len(competing) > 1:
            shares = self._divide_free_slots(competing)
            first = next(queue for queue in self.loads if shares[queue])
            position = next(index for index, queue in enumerate(queues) if queue in competing)
            queues.insert(position, queues.pop(queues.index(first)))
            if not self.loads[first].has_short_tasks:
                max_n = min(max_n, shares[first])
        if isinstance(claim, ClaimAhead) and claim.slots < max_n:
            return ClaimAhead(claim.session, claim.seq, queues, max_n, claim.slots)
        return Claim(claim.session, claim.seq, queues, max_n)

    def _divide_free_slots(self, competing: Collection[str]) -> Counter[str]:
        """Return how many of the free slots each queue gets. Without a free slot, the next one is assigned."""
        heap = sorted((load.slots, rank, queue) for rank, (queue, load) in enumerate(self.loads.items()))
        heap = [entry for entry in heap if entry[-1] in competing]
        shares: Counter[str] = Counter()
        for _ in range(max(1, self.concurrency - sum(load.slots for load in self.loads.values()))):
            slots, rank, queue = heap[0]
            heapq.heapreplace(heap, (slots + 1, rank, queue))
            shares[queue] += 1
        return shares
