"""The local checks of ``tq doctor``: a node's disk, Raft log, open file limit and certificates.

The checks need no broker and leave the data unchanged. The Raft log and the small files are validated by the code that
a broker runs at startup.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from typing import Final

import attrs

from tq import limits
from tq.broker.cluster_member import ELECTION_MS
from tq.broker.server.certificates import DAY_S, CertificateMonitor
from tq.broker.server.connection_limits import compute_budget
from tq.config import Config
from tq.errors import ConfigError, DataDamaged, TqError
from tq.raft.log.damage_messages import REPAIR_ADVICE, describe_wrong_owner
from tq.raft.log.inspection import InspectedLog, inspect_log
from tq.raft.membership import bootstrap, rollback_detection
from tq.raft.membership.other_clusters import OtherClusters
from tq.raft.snapshots import find_pending_id, read_verified
from tq.store.lmdb_file import find_structure_problem, read_committed_index
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.system import LOCK_NAME, Clock, RealDisk

SYNC_SAMPLES: Final = 100
SYNC_FILE: Final = "checkup.tmp"
SYNC_BYTES: Final = 4 * limits.KIB
CORRUPTION_ADVICE: Final = f"Check the disk first. {REPAIR_ADVICE}"
LOG_READS_MAX: Final = 5  # how often the log of a running broker is read before the check gives up


@attrs.frozen
class Finding:
    """The result of one check.

    Attributes:
        subject: A short label, which appears in the JSON output.
        text: What was found and, for a problem, how to fix it.
    """

    subject: str
    text: str
    is_problem: bool = False


def check_node(
    config: Config,
    clock: Clock,
    *,
    is_deep: bool,
    as_owner: Callable[[str], AbstractContextManager[None]] | None = None,
) -> Iterator[Finding]:
    """Yield the findings, with the slow checks last. ``is_deep`` also checks the store's structure.

    Opening the store can create its lock file, so that happens inside ``as_owner(data directory)``.
    """
    yield _check_open_file_limit(config)
    yield from _check_certificates(config, clock)
    directory = config.node.data_dir
    if not os.path.isdir(directory):
        yield Finding("disk", f"{directory} does not exist yet. The broker creates it on its first start")
        return
    # Accept a network file system here, so that `_check_file_system` can report it.
    disk = RealDisk(directory, may_be_remote=True)
    yield from _check_small_files(disk, config)
    yield _check_file_system(disk)
    yield _check_free_space(disk, config)
    yield _check_sync_latency(disk, config, clock)
    # A running broker holds the directory's lock, so getting the lock shows that the broker is stopped.
    is_stopped = _try_lock(disk)
    try:
        # Opening a corrupt store can abort the process, so its structure is checked first.
        store = _check_store(disk, is_stopped=is_stopped) if is_deep and disk.exists(STORE_DIRECTORY) else None
        if store is not None and store.is_problem:
            yield store
            return
        with nullcontext() if as_owner is None else as_owner(directory):
            log = _check_log(disk, clock, is_stopped=is_stopped)
        yield log
        if store is not None:
            yield store
    finally:
        disk.unlock()


# ---- file limit and certificates ---------------------------------------------------------------------------


def _check_open_file_limit(config: Config) -> Finding:
    """Check that the hard limit on open files allows the configured number of client connections."""
    descriptors, configured = resource.getrlimit(resource.RLIMIT_NOFILE)[1], config.limits.connections_max
    if descriptors == resource.RLIM_INFINITY:
        return Finding("descriptors", "there is no open file limit")
    try:
        # The broker reserves descriptors for its files and its peers. This is how many remain for clients.
        possible = compute_budget(descriptors, configured, max(0, len(config.cluster.peers) - 1)).clients
    except ConfigError as error:
        return Finding("descriptors", error.message, is_problem=True)
    text = f"the open file limit is {descriptors}, which is enough for {possible} of the {configured} configured connections"
    return Finding(
        "descriptors",
        text
        if possible == configured
        else f"{text}. Raise it with `ulimit -Hn`, or with LimitNOFILE= in the systemd unit",
        possible < configured,
    )


def _check_certificates(config: Config, clock: Clock) -> Iterator[Finding]:
    """Yield the warnings about TLS certificates or, if there are none, the time until the earliest expiry."""
    # The monitor only has to read the certificate files, so it gets no client listener and no peer network.
    certificates = CertificateMonitor(config, None, None, clock)
    if not certificates.expiry_times_s:
        return
    for warning in (warnings := certificates.warnings()):
        yield Finding("certificates", warning, is_problem=True)
    if not warnings:
        remaining_s = min(certificates.expiry_times_s.values()) - clock.wall_ms() / 1000
        yield Finding("certificates", f"the earliest certificate expiry is in {remaining_s / DAY_S:.0f} days")


# ---- disk --------------------------------------------------------------------------------------------------


def _check_small_files(disk: RealDisk, config: Config) -> Iterator[Finding]:
    """Yield a problem if the data directory belongs to another node, or if one of its small files is corrupt."""
    try:
        record = bootstrap.load_identity(disk)
        rollback_detection.load_tokens(disk)
        OtherClusters(disk)
    except OSError:
        return  # The later checks report the unreadable directory.
    except TqError as error:
        yield Finding("data", error.message, is_problem=True)
        return
    if record is not None and record.node_id != config.node.id:
        yield Finding("data", describe_wrong_owner(config.node.id, record.node_id), is_problem=True)


def _check_file_system(disk: RealDisk) -> Finding:
    """Report the data directory's file system, as a problem if it can lose synced data."""
    if disk.durability_risk is not None:
        return Finding("file system", f"{disk.root} {disk.durability_risk}", is_problem=True)
    if disk.file_system == "overlay":
        return Finding(
            "file system", "overlay. In a container, use a volume, or the data is removed with the container"
        )
    return Finding("file system", disk.file_system or "unknown type")


def _check_free_space(disk: RealDisk, config: Config) -> Finding:
    free, free_bytes_min = disk.free_bytes(), config.limits.disk_free_min_bytes
    text = f"{free / limits.MIB:,.0f} MiB free"
    if free >= free_bytes_min:
        return Finding("disk", text)
    text += (
        f". Submissions are rejected below {free_bytes_min / limits.MIB:,.0f} MiB (limits.disk_free_min_bytes). Free some "
        "space, or run `tq purge`"
    )
    return Finding("disk", text, is_problem=True)


def _check_sync_latency(disk: RealDisk, config: Config, clock: Clock) -> Finding:
    """Time small appends and syncs like those of the Raft log.

    They must take at most a tenth of the election timeout.
    """
    if disk.exists(SYNC_FILE):
        disk.remove(SYNC_FILE)
    latencies_ms = []
    try:
        file = disk.open(SYNC_FILE, create=True)
        try:
            for _ in range(SYNC_SAMPLES):
                started_s = clock.monotonic_s()
                file.append(bytes(SYNC_BYTES))
                file.sync()
                latencies_ms.append((clock.monotonic_s() - started_s) * 1000)
        finally:
            file.close()
            disk.remove(SYNC_FILE)
    except OSError as error:
        return Finding("syncs", f"cannot write to {disk.root}: {error.strerror}", is_problem=True)
    latencies_ms.sort()
    # The second slowest sample serves as the p99. The election timeout is a range, whose lower end is used.
    p99_ms, election_ms = latencies_ms[-2], ELECTION_MS[config.cluster.profile][0]
    text = f"disk syncs take {latencies_ms[SYNC_SAMPLES // 2]:.1f} ms (median) and {p99_ms:.0f} ms (p99)"
    if p99_ms * 10 <= election_ms:
        return Finding("syncs", text)
    text += (
        f", which is too slow for the election timeout of {election_ms} ms. Use a faster disk, or check what else is "
        "writing to this one"
    )
    return Finding("syncs", text, is_problem=True)


# ---- corruption --------------------------------------------------------------------------------------------


def _try_lock(disk: RealDisk) -> bool:
    """Try to lock the data directory, so that no broker can start during the checks. Return False if a broker is using
    it.

    A directory without a lock file is not in use, and is left unlocked.
    """
    if not disk.exists(LOCK_NAME):
        return True  # Do not create the file: it might get an owner other than the broker's user.
    try:
        disk.lock()
    except BlockingIOError:
        return False
    return True


def _check_log(disk: RealDisk, clock: Clock, *, is_stopped: bool) -> Finding:
    """Report whether a broker could start from the Raft log.

    A running broker appends to, truncates and deletes segments while they are read, which can look like corruption.
    Real corruption stays in place, so a problem counts only if the next read finds the same one.
    """
    previous = None
    for _ in range(LOG_READS_MAX):
        finding = _inspect_log_once(disk, clock, is_stopped=is_stopped)
        if is_stopped or not finding.is_problem or finding == previous:
            return finding
        previous = finding
    return Finding("log", "not checked, because the broker changed the Raft log during every read. Try again")


def _inspect_log_once(disk: RealDisk, clock: Clock, *, is_stopped: bool) -> Finding:
    try:
        applied_index = _read_applied_index(disk, clock, is_stopped=is_stopped)
        # A broker finishes the installation of a snapshot before it opens the log.
        pending = find_pending_id(disk)
        # Once the store has adopted the snapshot, the file is the store's own, and need not match the digest any more.
        if is_stopped and pending is not None and pending.index > applied_index:
            for _ in read_verified(disk, pending):
                pass
        snapshot = None if pending is None else (pending.index, pending.term)
        log = inspect_log(disk, max(applied_index, 0 if pending is None else pending.index), snapshot)
    except TqError as error:
        is_still_serving = isinstance(error, DataDamaged) and not is_stopped
        advice = ". The broker is still running, so run `tq backup` before you stop it" if is_still_serving else ""
        return Finding("log", error.message + advice, is_problem=True)
    except OSError as error:
        text = f"cannot read {error.filename or 'the Raft log'}: {error.strerror}. {CORRUPTION_ADVICE}"
        return Finding("log", text, is_problem=True)
    if log.invalid_term_file is not None:
        text = (
            f"{log.invalid_term_file} is missing or invalid. Check the disk. The broker restores the file from its "
            "second copy at the next start"
        )
        return Finding("log", text, is_problem=True)
    return Finding("log", _describe_log(log, is_stopped=is_stopped))


def _read_applied_index(disk: RealDisk, clock: Clock, *, is_stopped: bool) -> int:
    """Return the last entry that the store has applied. Raises DataDamaged, StorageFailed or Unsupported."""
    if not disk.exists(STORE_DIRECTORY):
        return 0
    if not is_stopped:
        return read_committed_index(disk, STORE_DIRECTORY)
    with closing(LmdbStore.open(disk, STORE_DIRECTORY, clock)) as store:
        return store.checkpointed_index


def _describe_log(log: InspectedLog, *, is_stopped: bool) -> str:
    size = sum(scan.end for scan in log.scans.values())
    text = f"the Raft log has {size / limits.MIB:,.0f} MiB, and all checksums match"
    if log.scans:
        last = log.scans[max(log.scans)]
        text += f". The last entry is {last.last_index} in term {last.last_term}"
    if is_stopped and log.torn_tail is not None:
        text += f". The write of entry {log.torn_tail.index} was interrupted, so the next start discards it"
    return text


def _check_store(disk: RealDisk, *, is_stopped: bool) -> Finding:
    """Check the structure of the LMDB store, unless a running broker is using it."""
    if not is_stopped:
        return Finding(
            "store",
            "not checked, because a broker is using the store. Stop the broker first, or run `tq backup` and check "
            "the backup",
        )
    problem = find_structure_problem(disk.real_path(STORE_DIRECTORY))
    if problem is not None:
        return Finding(
            "store", f"{disk.root}/{STORE_DIRECTORY} is corrupt ({problem}). {CORRUPTION_ADVICE}", is_problem=True
        )
    return Finding("store", "the store's structure is intact")
