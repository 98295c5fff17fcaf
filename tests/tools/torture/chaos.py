"""Generates a reproducible fault schedule from a seed."""

import random
from collections.abc import Iterator, Sequence

import attrs

LEADER = "leader"
"""The target that stands for the current leader."""
ALL = "all"
"""The target that stands for all nodes."""

LINK_ACTIONS = ("cut", "deafen", "mute", "slow", "break")
MACHINE_ACTIONS = ("skew", "fill", "grind")
HOST_ACTIONS = ("cut", "slow", "break", "rekey")  # for the hosts of workers and clients
LONG_OUTAGE_SECONDS = (4.0, 8.0)  # long enough that a returning node needs a snapshot
SECONDS = {
    "kill": (0.0, 0.0, 0.3, 1.0),
    "pause": (0.1, 0.5, 1.5, 3.0),
    "cut": (0.3, 1.0, 3.0, 6.0),
    "deafen": (0.5, 1.5, 3.0),
    "mute": (0.5, 1.5, 3.0),
    "slow": (1.0, 3.0),
    "break": (0.0,),
    "restart": (0.0,),
    "skew": (1.0, 3.0, 8.0),
    "fill": (0.5, 2.0),
    "grind": (1.0, 3.0),
    "rekey": (0.0,),
    "renew": (0.0,),
}


@attrs.frozen
class Fault:
    """A fault that starts at ``at`` seconds and is undone ``seconds`` later.

    The actions are:

    - Processes: ``kill``, ``restart`` (after SIGTERM) and ``pause``.
    - Links: ``cut`` (both directions), ``deafen`` (inbound), ``mute`` (outbound), ``slow`` and ``break`` (reset).
    - Machines: ``skew`` (wrong wall clock), ``fill`` (full disk) and ``grind`` (slow disk).
    - With ``--hosts``: ``rekey`` (replace and revoke an API key) and ``renew`` (replace a broker's certificate).

    With ``--hosts``, the links of workers and clients also fail.
    """

    at: float
    target: str
    action: str
    seconds: float


def plan(
    seed: int,
    seconds: float,
    brokers: Sequence[str],
    workers: Sequence[str],
    clients: Sequence[str],
    every: float,
    *,
    has_machines: bool = False,
    has_hosts: bool = False,
) -> Iterator[Fault]:
    """Yield faults in time order, about one per ``every`` seconds, and none in the last tenth of the run.

    The schedule starts by killing a broker and a worker. In a cluster, the leader is then partitioned, paused, given a
    wrong clock and given a full disk. Of the later faults, brokers get 40% (60% in a cluster) and clients about 10%. A
    pause is usually shorter than a lease (2 s), and sometimes longer. Half of the broker faults in a cluster target the
    leader, and occasionally all nodes are killed together.
    """
    rng = random.Random(seed)
    is_cluster = len(brokers) > 1
    yield Fault(every / 2, LEADER if is_cluster else brokers[0], "kill", 0.0)
    yield Fault(every, rng.choice(workers), "kill", 0.0)
    if has_hosts:
        yield Fault(every * 1.5, rng.choice(workers), "rekey", 0.0)
    if is_cluster:
        yield Fault(every * 2, LEADER, "cut", 1.0)
        yield Fault(every * 4, LEADER, "pause", 1.5)
        if has_machines:
            yield Fault(every * 6, LEADER, "skew", 3.0)
            yield Fault(every * 9, LEADER, "fill", 0.5)
    at = every * (10 if has_machines else 6 if is_cluster else 2)
    while at < seconds * 0.9:
        kind = rng.choices((brokers, workers, clients), (8, 4, 1) if is_cluster else (4, 5, 1))[0]
        target, actions = rng.choice(kind), ("kill", "pause")
        if kind is workers:
            actions = (*actions, "restart")
        if has_hosts:
            actions = (*actions, "renew") if kind is brokers else (*actions, *HOST_ACTIONS)
        if is_cluster and kind is brokers:
            target = LEADER if rng.random() < 0.5 else target
            actions = (*actions, *actions, "restart", *LINK_ACTIONS, *(MACHINE_ACTIONS if has_machines else ()))
            if rng.random() < 0.04:
                target, actions = ALL, ("kill",)
        action = rng.choice(actions)
        is_long_outage = (
            is_cluster and kind is brokers and target != ALL and action in ("kill", "cut") and rng.random() < 0.4
        )
        yield Fault(at, target, action, rng.choice(LONG_OUTAGE_SECONDS if is_long_outage else SECONDS[action]))
        at += rng.uniform(0.3, 1.7) * every
