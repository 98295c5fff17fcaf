/* An LD_PRELOAD library that gives one server a wrong wall clock, a full or slow disk, or a detour to its peers.

   Each call reads the faults from a shared file, so machine.py can change them while the server is running.
   Disk faults affect only files under TQ_FAULTY_FOLDER, so that log output and sockets keep working. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static volatile struct {
    int64_t wall_offset_ms; /* Added to the wall clock. */
    int64_t sync_ms;        /* The minimum duration of each sync. */
    int64_t full;           /* If 1, writes fail with ENOSPC. */
    int64_t low;            /* If 1, statvfs reports no free space, but writes succeed. */
    int64_t slow_syncs;     /* Output: the number of syncs while sync_ms was set. */
    int64_t slow_syncs_ns;  /* Output: their total duration. */
} *faults;

static const char *folder;
static size_t folder_size;

__attribute__((constructor)) static void map_faults(void) {
    const char *path = getenv("TQ_FAULTY_CONTROL");
    folder = getenv("TQ_FAULTY_FOLDER");
    if (!path || !folder) return;
    folder_size = strlen(folder);
    int fd = open(path, O_RDWR | O_CLOEXEC);
    if (fd < 0) abort();
    void *mapping = mmap(NULL, sizeof *faults, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapping == MAP_FAILED) abort();
    close(fd);
    faults = mapping;
}

#define REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)

/* ---- the clock ---------------------------------------------------------------------------------- */

int clock_gettime(clockid_t clock, struct timespec *now) {
    REAL(clock_gettime);
    int failed = real(clock, now);
    if (!failed && clock == CLOCK_REALTIME && faults) {
        int64_t ns = (int64_t)now->tv_sec * 1000000000 + now->tv_nsec + faults->wall_offset_ms * 1000000;
        now->tv_sec = ns / 1000000000;
        now->tv_nsec = ns % 1000000000;
    }
    return failed;
}

/* ---- the disk ----------------------------------------------------------------------------------- */

static int is_on_faulty_disk(int fd) {
    char link[64], path[4096];
    if (!faults) return 0;
    int error = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, sizeof path);
    errno = error;
    return size >= (ssize_t)folder_size && !memcmp(path, folder, folder_size);
}

static int is_full(int fd) {
    if (!faults || !faults->full || !is_on_faulty_disk(fd)) return 0;
    errno = ENOSPC;
    return 1;
}

static int64_t monotonic_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Return the current time if a sync of this file must be slow, and otherwise 0. */
static int64_t start_sync(int fd) {
    return faults && faults->sync_ms && is_on_faulty_disk(fd) ? monotonic_ns() : 0;
}

/* A write is also a sync if the file was opened with O_DSYNC or O_SYNC. LMDB commits with such a write. */
static int64_t start_write(int fd) {
    return faults && faults->sync_ms && fcntl(fd, F_GETFL) & O_DSYNC ? start_sync(fd) : 0;
}

/* Wait until a slow sync has taken sync_ms, count it, and pass on the result of the real call. */
static ssize_t finish_sync(int64_t started_ns, ssize_t result) {
    if (!started_ns) return result;
    int error = errno;
    int64_t end_ns = started_ns + faults->sync_ms * 1000000;
    struct timespec end = {end_ns / 1000000000, end_ns % 1000000000};
    int slack_ns = prctl(PR_GET_TIMERSLACK);
    prctl(PR_SET_TIMERSLACK, 1); /* By default, the kernel may wake a thread 50 microseconds late. */
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) continue;
    prctl(PR_SET_TIMERSLACK, slack_ns);
    __atomic_add_fetch(&faults->slow_syncs, 1, __ATOMIC_RELAXED);
    __atomic_add_fetch(&faults->slow_syncs_ns, monotonic_ns() - started_ns, __ATOMIC_RELAXED);
    errno = error;
    return result;
}

ssize_t write(int fd, const void *data, size_t size) {
    REAL(write);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, data, size));
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    REAL(writev);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, parts, count));
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    REAL(pwrite);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, data, size, offset));
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, data, size, offset));
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    REAL(pwritev);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, parts, count, offset));
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    REAL(pwritev64);
    int64_t started_ns = start_write(fd);
    return is_full(fd) ? -1 : finish_sync(started_ns, real(fd, parts, count, offset));
}

int posix_fallocate(int fd, off_t offset, off_t size) {
    REAL(posix_fallocate);
    return is_full(fd) ? ENOSPC : real(fd, offset, size);
}

int posix_fallocate64(int fd, off64_t offset, off64_t size) {
    REAL(posix_fallocate64);
    return is_full(fd) ? ENOSPC : real(fd, offset, size);
}

int fdatasync(int fd) {
    REAL(fdatasync);
    int64_t started_ns = start_sync(fd);
    return finish_sync(started_ns, real(fd));
}

int fsync(int fd) {
    REAL(fsync);
    int64_t started_ns = start_sync(fd);
    return finish_sync(started_ns, real(fd));
}

static int reports_no_space(const char *path) {
    return faults && (faults->full || faults->low) && !strncmp(path, folder, folder_size);
}

int statvfs(const char *path, struct statvfs *stats) {
    REAL(statvfs);
    int failed = real(path, stats);
    if (!failed && reports_no_space(path)) stats->f_bfree = stats->f_bavail = 0;
    return failed;
}

int statvfs64(const char *path, struct statvfs64 *stats) {
    REAL(statvfs64);
    int failed = real(path, stats);
    if (!failed && reports_no_space(path)) stats->f_bfree = stats->f_bavail = 0;
    return failed;
}

/* ---- the network -------------------------------------------------------------------------------- */

/* TQ_FAULTY_DETOURS contains pairs such as "7000:7100 7001:7101". A connection to the first port of a pair goes to the
   second one. This puts a proxy between servers that tell each other their ports, as Erlang nodes do. */
int connect(int fd, const struct sockaddr *address, socklen_t size) {
    REAL(connect);
    const char *detours = getenv("TQ_FAULTY_DETOURS");
    if (!detours || size < sizeof(struct sockaddr_in) || address->sa_family != AF_INET) return real(fd, address, size);
    struct sockaddr_in detour = *(const struct sockaddr_in *)address;
    for (int from, to, length; sscanf(detours, "%d:%d%n", &from, &to, &length) == 2; detours += length) {
        if (from != ntohs(detour.sin_port)) continue;
        detour.sin_port = htons(to);
        break;
    }
    return real(fd, (const struct sockaddr *)&detour, sizeof detour);
}
