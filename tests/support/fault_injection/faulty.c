/* An LD_PRELOAD library that gives one broker a wrong wall clock, or a full or slow disk.

   Each call reads the faults from a shared file, so machine.py can change them while the broker is running.
   Disk faults affect only files under TQ_FAULTY_FOLDER, so that log output and sockets keep working. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static volatile struct {
    int64_t wall_offset_ms; /* Added to the wall clock. */
    int64_t sync_ms;        /* Added to the duration of each sync. */
    int64_t full;           /* If 1, writes fail with ENOSPC. */
    int64_t low;            /* If 1, statvfs reports no free space, but writes succeed. */
} *faults;

static const char *folder;
static size_t folder_size;

__attribute__((constructor)) static void map_faults(void) {
    const char *path = getenv("TQ_FAULTY_CONTROL");
    folder = getenv("TQ_FAULTY_FOLDER");
    if (!path || !folder) return;
    folder_size = strlen(folder);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) abort();
    void *mapping = mmap(NULL, sizeof *faults, PROT_READ, MAP_SHARED, fd, 0);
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

ssize_t write(int fd, const void *data, size_t size) {
    REAL(write);
    return is_full(fd) ? -1 : real(fd, data, size);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    REAL(writev);
    return is_full(fd) ? -1 : real(fd, parts, count);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    REAL(pwrite);
    return is_full(fd) ? -1 : real(fd, data, size, offset);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    return is_full(fd) ? -1 : real(fd, data, size, offset);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    REAL(pwritev);
    return is_full(fd) ? -1 : real(fd, parts, count, offset);
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
    REAL(pwritev64);
    return is_full(fd) ? -1 : real(fd, parts, count, offset);
}

int posix_fallocate(int fd, off_t offset, off_t size) {
    REAL(posix_fallocate);
    return is_full(fd) ? ENOSPC : real(fd, offset, size);
}

int posix_fallocate64(int fd, off64_t offset, off64_t size) {
    REAL(posix_fallocate64);
    return is_full(fd) ? ENOSPC : real(fd, offset, size);
}

static void wait_ms(int64_t ms) {
    struct timespec remaining = {ms / 1000, ms % 1000 * 1000000};
    while (nanosleep(&remaining, &remaining) && errno == EINTR) continue;
}

int fdatasync(int fd) {
    REAL(fdatasync);
    if (faults && faults->sync_ms && is_on_faulty_disk(fd)) wait_ms(faults->sync_ms);
    return real(fd);
}

int fsync(int fd) {
    REAL(fsync);
    if (faults && faults->sync_ms && is_on_faulty_disk(fd)) wait_ms(faults->sync_ms);
    return real(fd);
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
