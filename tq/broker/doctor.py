"""The local checks of ``tq doctor``: a node's disk, Raft log, open file limit and certificates.

The checks need no broker and leave the data unchanged. If a broker is running, the log is verified only up to the part
that is being written, and the store is skipped, because it has no checksums.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from typing import Final

import attrs

from tq import limits
from tq.broker.cluster_member import ELECTION_MS
from tq.broker.run import STORE_DIRECTORY
from tq.broker.server.certificates import DAY_S, CertificateMonitor
from tq.broker.server.connection_limits import compute_budget
from tq.config import Config
from tq.errors import ConfigError
from tq.raft.log.damage_messages import describe_wrong_owner
from tq.raft.log.records import BadHeader, find_synced_index_after, scan_segment
from tq.raft.log.segments import DIRECTORY as JOURNAL_DIRECTORY
from tq.raft.log.segments import SEGMENT_SUFFIX
from tq.raft.membership import bootstrap
from tq.store.lmdb_file import find_structure_problem
from tq.system import LOCK_NAME, Clock, RealDisk

SYNC_SAMPLES: Final = 100
SYNC_FILE: Final = "checkup.tmp"
SYNC_BYTES: Final = 4 * limits.KIB
CORRUPTION_ADVICE: Final = (
    "Check the disk first. Then restore a backup on a single node, or run `tq cluster rebuild` in a cluster"
)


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


def check_node(config: Config, clock: Clock, *, is_deep: bool) -> Iterator[Finding]:
    """Yield the findings, with the slow checks last. ``is_deep`` also checks the store's structure."""
    yield _check_open_file_limit(config)
    yield from _check_certificates(config, clock)
    directory = config.node.data_dir
    if not os.path.isdir(directory):
        yield Finding("disk", f"{directory} does not exist yet. The broker creates it on its first start")
        return
    # Accept a network file system here, so that `_check_file_system` can report it.
    disk = RealDisk(directory, may_be_remote=True)
    yield from _check_owner(disk, config)
    yield _check_file_system(disk)
    yield _check_free_space(disk, config)
    yield _check_sync_latency(disk, config, clock)
    # A running broker holds the directory's lock, so getting the lock shows that the broker is stopped.
    is_stopped = _try_lock(disk)
    try:
        yield _check_log(disk, is_stopped=is_stopped)
        if is_deep and disk.exists(STORE_DIRECTORY):
            yield _check_store(disk, is_stopped=is_stopped)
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


def _check_owner(disk: RealDisk, config: Config) -> Iterator[Finding]:
    """Yield a problem if the data directory belongs to another node."""
    try:
        record = bootstrap.read_identity(disk)
    except OSError:
        return  # The later checks report the unreadable directory.
    if record is not None and record.node_id != config.node.id:
        yield Finding("data", describe_wrong_owner(config.node.id, record.node_id), is_problem=True)


def _check_file_system(disk: RealDisk) -> Finding:
    """Report the data directory's file system. Network file systems and tmpfs can lose data, so they are problems."""
    if disk.is_remote:
        text = (
            f"{disk.file_system} is a network file system, so accepted tasks may be lost. Move {disk.root} to a local "
            "disk"
        )
        return Finding("file system", text, is_problem=True)
    if disk.file_system == "tmpfs":
        text = f"{disk.root} is in memory (tmpfs) and is lost when the machine restarts. Move it to a disk"
        return Finding("file system", text, is_problem=True)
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


def _check_log(disk: RealDisk, *, is_stopped: bool) -> Finding:
    """Verify the checksums of all Raft log segments, and report the first corrupt one.

    Invalid data at the end of the last segment can be a harmless unfinished write, so it is ignored while the broker is
    running. If the broker is stopped, the valid records after the invalid data are examined. Each one stores how far
    the log had been synced. If the invalid data had been synced, its write had finished, so it is corruption.
    """
    names = [name for name in disk.list(JOURNAL_DIRECTORY) if name.endswith(SEGMENT_SUFFIX)]
    size, last_entry_text = 0, ""
    for name in names:
        path, is_last = f"{JOURNAL_DIRECTORY}/{name}", name == names[-1]
        try:
            file = disk.open(path)
        except FileNotFoundError:
            continue  # The broker has compacted the log in the meantime.
        try:
            scan = scan_segment(file)
            size += scan.end
            last_entry_text = f". The last entry is {scan.last_index} in term {scan.last_term}"
            is_corrupt = scan.end < scan.size and (
                not is_last or (is_stopped and scan.last_index < find_synced_index_after(file, scan))
            )
        except BadHeader:
            is_corrupt = True
        except OSError as error:
            return Finding("log", f"cannot read {path}: {error.strerror}. {CORRUPTION_ADVICE}", is_problem=True)
        finally:
            file.close()
        if is_corrupt:
            return Finding("log", f"{path} is corrupt. {CORRUPTION_ADVICE}", is_problem=True)
    return Finding("log", f"the Raft log has {size / limits.MIB:,.0f} MiB, and all checksums match{last_entry_text}")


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
