"""Streams a compacted copy of the last LMDB checkpoint while the store is in use.

LMDB makes the copy itself (``mdb_env_copy`` with compaction), by walking the trees of one read transaction and
renumbering the pages. That runs in C without the GIL, so the event loop continues. The output is a complete store file,
which the receiver only has to move into place. It passes through a pipe, so the reader can compute its size and digest
and can stop at any time, which makes LMDB fail and return.

The output depends only on the transaction's pages and the size of the memory map, so it is the same on every pass.

The memory map must not move and the transaction must not end during the copy. ``abort`` therefore waits for LMDB to
stop, but it does not wait for the reader.

Rejected alternatives:

- Streaming rows. That holds the GIL for seconds per million rows, on both nodes.
- Copying the file directly. Its pages change, and LMDB would lock out the open write transaction.
"""

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NoReturn

import lmdb

from tq import portability
from tq.errors import Unsupported
from tq.limits import MIB
from tq.store.finding import StoredFinding
from tq.store.lmdb_file import CORRUPTION_ERRORS, build_corruption_error
from tq.store.lmdb_pages import CorruptPage, Pages, find_headers
from tq.store.lmdb_rows import Database, read_batches
from tq.store.lmdb_verify import verify_commit, verify_for_copy
from tq.store.store import CopyAborted, CopyFailed, RowPosition
from tq.store.tables import Table
from tq.store.txn import Pair
from tq.system import File

PIPE_BYTES = 1 * MIB
VERIFY_PAUSE_S = 0.001  # Verification needs the GIL, so it leaves the event loop this much time after each batch.
UNSUPPORTED_BUILD = (
    "the installed lmdb package cannot copy an open store, because it was built with LMDB_FORCE_SYSTEM or LMDB_PURE. "
    "Install the lmdb wheel from PyPI instead"
)


class LmdbCopy:
    """A byte stream of the store's last checkpoint, which LMDB writes to a pipe on a background thread.

    This implements ``StoreCopy``. The store's thread creates and aborts it, and one other thread may read it.
    """

    def __init__(
        self,
        environment: lmdb.Environment,
        txn: Any,
        databases: Sequence[Database],
        applied_index: int,
        path: str,
        file: File,
        finding: StoredFinding,
        on_close: Callable[[LmdbCopy], None],
    ) -> None:
        self.applied_index = applied_index  # The log index of the checkpoint being copied.
        self._environment = environment
        self._txn = txn  # The read transaction that keeps the checkpoint unchanged.
        self._databases = databases
        self._path = path
        self._file = file
        self._finding = finding
        # Later commits overwrite the header, so it is read now.
        self._header = next((header for header in reversed(find_headers(file)) if header.commit_id == txn.id()), None)
        self._on_close = on_close
        self._lock = threading.Lock()  # guards the pipe, whose descriptor can be reused once it is closed
        self._aborted = threading.Event()
        self._pipe = -1  # The descriptor from which the copy is read, once the thread has started.
        self._thread: threading.Thread | None = None
        self._error: lmdb.Error | None = None  # The error that ended the copying thread, if any.
        self._is_complete = False  # The thread has written the whole copy to the pipe.

    def measure(self) -> int:
        return next(self._read_pages(lambda pages: iter([pages.measure_compacted()])))

    def verify(self) -> Iterator[int]:
        for size in self._read_pages(verify_for_copy):
            yield size
            self._aborted.wait(VERIFY_PAUSE_S)

    def verify_part(self, start: RowPosition, size: int) -> RowPosition | None:
        for step_bytes, position in self._read_pages(lambda pages: verify_commit(pages, start)):
            if (size := size - step_bytes) <= 0:
                return position
            self._aborted.wait(VERIFY_PAUSE_S)
        return None

    def read_rows(self) -> Iterator[tuple[Table, list[Pair]]]:
        """Yield all rows in verified batches, in key order. Raises CopyAborted or DataDamaged."""
        for table in Table:
            for batch in self._run_steps(read_batches(self._txn, self._databases, table)):
                yield table, batch.to_rows()

    def _read_pages[Step](self, read: Callable[[Pages], Iterator[Step]]) -> Iterator[Step]:
        """Yield the steps of ``read``, which parses the checkpoint's pages without LMDB."""

        def start() -> Iterator[Step]:
            if self._header is None:
                raise CorruptPage("the header of the last commit is invalid")
            yield from read(Pages(self._file, self._header))

        return self._run_steps(start())

    def _run_steps[Step](self, steps: Iterator[Step]) -> Iterator[Step]:
        """Yield from ``steps``, and keep the transaction from ending during each one."""
        while True:
            with self._lock:
                if self._aborted.is_set():
                    raise CopyAborted
                try:
                    step = next(steps, None)
                except (CorruptPage, lmdb.Error, OSError) as error:
                    self._report_corruption(error)
            if step is None:
                return
            yield step

    def _report_corruption(self, error: Exception) -> NoReturn:
        """Record a finding, and raise DataDamaged. The caller holds the lock, so the store still has this file."""
        damage = build_corruption_error(self._path, str(error))
        self._finding.record(damage.message)
        raise damage from error

    def read(self) -> bytes:
        """Return the next bytes of the database copy, or empty bytes at its end.

        The first call starts a thread that writes the copy to a pipe, and each call reads from that pipe. If the thread
        failed, its error is raised once the pipe is empty. The error is DataDamaged if the store is corrupt, and
        otherwise CopyFailed. Raises CopyAborted after ``abort``.
        """
        with self._lock:
            if self._aborted.is_set():
                raise CopyAborted
            if self._thread is None:
                self._start()
            data = os.read(self._pipe, PIPE_BYTES)
            if data:
                return data
            assert self._thread is not None
            self._thread.join()
            error, is_complete = self._error, self._is_complete
            if isinstance(error, lmdb.IncompatibleError):  # LMDB walked fewer pages than it had counted
                raise CopyFailed(f"cannot copy {self._path}: it contains unreferenced pages ({error})")
            if isinstance(error, CORRUPTION_ERRORS):
                self._report_corruption(error)
        if error is not None:
            raise CopyFailed(f"cannot copy {self._path}: {error}")
        if not is_complete:
            raise CopyFailed(
                f"the copy of {self._path} is incomplete: {UNSUPPORTED_BUILD if _is_unpatched() else 'lmdb failed'}"
            )
        return b""

    def abort(self) -> None:
        """Stop the copy and end its read transaction. This may be called more than once."""
        with self._lock:
            if self._aborted.is_set():
                return
            self._aborted.set()
            self._stop_thread()
            self._txn.abort()

    def rewind(self) -> None:
        with self._lock:
            self._stop_thread()

    def close(self) -> None:
        """Stop the copy, and remove it from the store's list of open copies."""
        self.abort()
        self._on_close(self)

    def _stop_thread(self) -> None:
        if self._thread is not None:
            # Closing the read end makes the copying thread's next write fail, which ends that thread.
            os.close(self._pipe)
            self._thread.join()
            self._thread, self._error, self._is_complete = None, None, False

    def _start(self) -> None:
        with ExitStack() as cleanup:
            pipe, write_end = os.pipe()
            cleanup.callback(os.close, pipe)
            cleanup.callback(os.close, write_end)
            portability.try_resize_pipe(write_end, PIPE_BYTES)
            thread = threading.Thread(target=self._copy, args=(write_end,), name="tq-store-copy", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                raise CopyFailed(f"cannot copy {self._path}: {error}") from error
            # The thread has started, so keep both ends of the pipe open.
            cleanup.pop_all()
        self._pipe, self._thread = pipe, thread

    def _copy(self, write_end: int) -> None:
        """Write the copy to the pipe. This runs on the copying thread, and ``read`` reports its errors."""
        try:
            self._environment.copyfd(write_end, compact=True, txn=self._txn)
            self._is_complete = True
        except lmdb.Error as error:
            self._error = error
        except TypeError:
            return  # this build of lmdb accepts no transaction, which read reports
        finally:
            os.close(write_end)


def _is_unpatched() -> bool:
    """Return whether lmdb was built without the patch that allows copying from a given transaction."""
    # With `subpatch`, the version has a fourth number, which is 0 if the patch is missing.
    return not lmdb.version(subpatch=True)[3]


def check_build() -> None:
    """Raise Unsupported if this build of lmdb cannot copy an open store."""
    if _is_unpatched():
        raise Unsupported(f"a cluster node must be able to send snapshots, but {UNSUPPORTED_BUILD}")
