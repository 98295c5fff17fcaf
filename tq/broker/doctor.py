"""The local checks of ``tq doctor``: a node's disk, Raft log, open file limit and certificates.

The checks need no broker and leave the data unchanged. The Raft log, the store and the small files are validated by the
code that a broker runs at startup. As at startup, a checkpoint that a crash has interrupted is reverted.
"""

import os
import resource
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any, Final

import attrs

from tq import limits, portability
from tq.broker.cluster_member import ELECTION_MS
from tq.broker.leader.disk_watch import FREE_SPACE_ADVICE
from tq.broker.leader.scaled_disk_watch import WATERMARK_VARIABLE, compute_needs
from tq.broker.replica import damage_marker
from tq.broker.server.certificates import DAY_S, CertificateMonitor
from tq.broker.server.connection_limits import compute_budget
from tq.config import Config, load
from tq.errors import ConfigError, DataDamaged, TqError
from tq.raft.log.damage_messages import REPAIR_ADVICE, describe_wrong_owner
from tq.raft.log.inspection import InspectedLog, inspect_log
from tq.raft.membership import bootstrap, rollback_detection
from tq.raft.membership.other_clusters import OtherClusters
from tq.raft.snapshots import find_pending_id, read_verified
from tq.statemachine import format_version
from tq.statemachine.format_version import UnsupportedFormat
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.store import keys
from tq.store.lmdb_file import build_corruption_error, find_structure_problem
from tq.store.lmdb_reader import StoreReader, open_reader
from tq.store.lmdb_store import LmdbStore, recover_file
from tq.store.store import STORE_DIRECTORY
from tq.system import LOCK_NAME, Clock, RealDisk
from tq.util.queue_directory import USERS_LOCK, QueueDirectory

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
        is_note: Whether the finding deserves attention, although it is not a problem.
    """

    subject: str
    text: str
    is_problem: bool = False
    is_note: bool = False


def check_node(
    config: Config,
    clock: Clock,
    *,
    is_deep: bool,
    run_as_owner: Callable[[str, Callable[[], Any]], Any] = lambda _directory, work: work(),
) -> Iterator[Finding]:
    """Yield the findings, with the slow checks last. ``is_deep`` also checks every page and row of the store.

    The checks of the data directory parse and create files there, so ``run_as_owner`` calls them.
    """
    yield _check_open_file_limit(config)
    yield from _check_certificates(config, clock)
    directory = config.node.data_dir
    if not os.path.isdir(directory):
        yield Finding("disk", f"{directory} does not exist yet. The broker creates it on its first start")
        return
    checks = _check_directory(config, clock, is_deep=is_deep)
    for fields in run_as_owner(directory, lambda: [attrs.astuple(finding) for finding in checks]):
        yield Finding(*fields)


def _check_directory(config: Config, clock: Clock, *, is_deep: bool) -> Iterator[Finding]:
    try:
        # Accept a network file system here, so that `_check_file_system` can report it.
        disk = RealDisk(config.node.data_dir, may_be_remote=True)
        yield from _check_small_files(disk, config)
        yield _check_file_system(disk)
        yield _check_free_space(disk, config)
        yield _check_sync_latency(disk, config, clock)
        # A running broker holds the directory's lock, so getting the lock shows that the broker is stopped.
        is_stopped = _try_lock(disk)
    except portability.UntrustedLink as error:
        yield Finding("data", str(error.strerror), is_problem=True)
        return
    except PermissionError as error:
        text = f"user {os.geteuid()} may not open {error.filename}. Check its owner and its parent directories"
        yield Finding("data", text, is_problem=True)
        return
    try:
        yield from _check_data(disk, clock, is_stopped=is_stopped, is_deep=is_deep)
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
    text = (
        f"the open file limit is {descriptors}, which is enough for {possible} of the {configured} "
        "configured connections"
    )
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
    free = disk.free_bytes()
    text = f"{free / limits.MIB:,.0f} MiB free"
    try:
        free_bytes_min, source = _find_watermark(disk, config)
    except (TqError, OSError) as error:
        return Finding("disk", f"{text}. The space that the queue needs is unknown: {error}", is_note=True)
    if free >= free_bytes_min:
        return Finding("disk", text)
    text += f". Submissions are rejected below {free_bytes_min / limits.MIB:,.0f} MiB ({source}). {FREE_SPACE_ADVICE}"
    return Finding("disk", text, is_problem=True)


def _find_watermark(disk: RealDisk, config: Config) -> tuple[int, str]:
    """Return the free space that submissions need, and the origin of that value."""
    is_configured = config.cluster.peers or config.limits.disk_free_min_bytes != limits.DISK_FREE_BYTES_MIN_DEFAULT
    if is_configured or not disk.exists(USERS_LOCK):
        return config.limits.disk_free_min_bytes, "limits.disk_free_min_bytes"
    settings = QueueDirectory(disk.root).read_record().settings
    if WATERMARK_VARIABLE in settings:
        return load(None, settings).config.limits.disk_free_min_bytes, WATERMARK_VARIABLE
    with open_reader(disk, STORE_DIRECTORY) as reader:
        return compute_needs(*reader.measure()).submit_bytes - disk.reserved_bytes, "for an embedded queue of this size"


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
        f", which is too slow for the election timeout of {election_ms} ms. Check whether this machine is short of "
        "CPU time. If it is not, the node needs a faster disk or one that is less busy"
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


def _check_data(disk: RealDisk, clock: Clock, *, is_stopped: bool, is_deep: bool) -> list[Finding]:
    """Report whether a broker could start from the store and the Raft log.

    A running broker changes both while they are read, which can look like corruption. Real corruption stays in place,
    so a problem counts only if the next read finds the same one.
    """
    previous = None
    for _ in range(LOG_READS_MAX):
        applied_index, store = _inspect_store(disk, clock, is_stopped=is_stopped, is_deep=is_deep)
        log = [] if applied_index is None else [_inspect_log(disk, applied_index, is_stopped=is_stopped)]
        problems = [finding for finding in log + store if finding.is_problem]
        if is_stopped or not problems or problems == previous:
            return log + store
        previous = problems
    return [Finding("log", "not checked, because the broker changed its files during every read. Try again")]


def _inspect_log(disk: RealDisk, applied_index: int, *, is_stopped: bool) -> Finding:
    try:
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


def _describe_log(log: InspectedLog, *, is_stopped: bool) -> str:
    size = sum(scan.end for scan in log.scans.values())
    text = f"the Raft log has {size / limits.MIB:,.0f} MiB, and all checksums match"
    if log.scans:
        last = log.scans[max(log.scans)]
        text += f". The last entry is {last.last_index} in term {last.last_term}"
    if is_stopped and log.torn_tail is not None:
        text += f". The write of entry {log.torn_tail.index} was interrupted, so the next start discards it"
    return text


def _inspect_store(
    disk: RealDisk, clock: Clock, *, is_stopped: bool, is_deep: bool
) -> tuple[int | None, list[Finding]]:
    """Return the last entry that the store has applied, or None if the store is unusable, and the findings."""
    if not disk.exists(STORE_DIRECTORY):
        return 0, []
    try:
        damage_marker.check(disk)
        # LMDB cannot share a store with a process in another container, and it can crash on corrupt metadata.
        with open_reader(disk, STORE_DIRECTORY) as reader:
            checksums = _check_checksums(reader)
        if is_stopped:
            _open_store(disk, clock, is_deep=is_deep)
    except (TqError, UnsupportedFormat, OSError) as error:
        return None, [Finding("store", error.message if isinstance(error, TqError) else str(error), is_problem=True)]
    if not is_stopped:
        text = "not checked, because a broker is using the store. `tq backup` verifies every row of a running node"
    elif is_deep:
        text = "the store's structure is intact" + (", and all row checksums match" if reader.has_checksums else "")
    else:
        text = "the store opens. If the broker has crashed, add --deep to check every row for corruption"
    return reader.applied_index, [Finding("store", text), checksums]


def _open_store(disk: RealDisk, clock: Clock, *, is_deep: bool) -> None:
    """Open a stopped node's store, and raise the error that its broker would report."""
    recover_file(disk, STORE_DIRECTORY)
    path = disk.real_path(STORE_DIRECTORY)
    # Reading a corrupt page can abort the process, so the structure is checked first.
    if is_deep and (problem := find_structure_problem(path)) is not None:
        raise build_corruption_error(path, problem)
    with closing(LmdbStore.open(disk, STORE_DIRECTORY, clock)) as store:
        if store.finding is not None:
            raise DataDamaged(store.finding)
        format_version.load(store.txn)
        if is_deep:
            for _ in store.copy().read_rows():
                pass


def _check_checksums(reader: StoreReader) -> Finding:
    """Report a store without row checksums. That is only a note, because an upgrade must not make doctor fail."""
    if reader.has_checksums:
        return Finding("checksums", "every row of the store has a checksum")
    can_convert = keys.unpack_u64(reader.meta.get(keys.FORMAT)) >= OLDEST_LIVE
    text = (
        "the store has no row checksums, so it is unprotected against corrupt values. To add them, stop the broker and "
        f"run `tq compact --config FILE`{'' if can_convert else ' once this version has served the store'}"
    )
    return Finding("checksums", text, is_note=True)
