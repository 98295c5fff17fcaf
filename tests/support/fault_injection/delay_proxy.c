/* A TCP proxy on loopback that delays all data by a fixed number of microseconds in each direction.

   Usage: delay_proxy COUNTER_FILE DELAY_US PORT:TARGET_PORT...

   Benchmarks use it instead of cluster/tcp_proxy.py, whose timers have a resolution of one millisecond and whose CPU
   time would distort the results. The delay starts at the kernel's receive timestamp, so it includes the time that the
   proxy needs to wake up and read. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define CHUNK_BYTES 65536
#define CHUNKS_MAX 256 /* Per direction. Beyond this, the sender gets backpressure. */

struct chunk {
    int64_t received_ns;
    ssize_t size;
    char data[CHUNK_BYTES];
};

struct direction {
    int source, sink;
};

struct route {
    int listener, target_port;
};

/* The number of forwarded chunks, and the total time for which they were held. delay_proxy.py reads them. */
static struct {
    int64_t chunks, held_ns;
} *counters;

static int64_t delay_ns;

static void require(int condition, const char *action) {
    if (condition) return;
    perror(action);
    exit(1);
}

static int64_t to_ns(struct timespec time) { return (int64_t)time.tv_sec * 1000000000 + time.tv_nsec; }

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now); /* Receive timestamps use this clock. */
    return to_ns(now);
}

/* Read into a chunk, and return 0 if the connection has closed. */
static int receive(int fd, struct chunk *chunk) {
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
    struct iovec part = {chunk->data, CHUNK_BYTES};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    chunk->size = recvmsg(fd, &message, 0);
    if (chunk->size <= 0) return 0;
    struct cmsghdr *stamp = CMSG_FIRSTHDR(&message);
    chunk->received_ns = stamp ? to_ns(*(struct timespec *)CMSG_DATA(stamp)) : now_ns();
    return 1;
}

/* Forward one direction until it closes, and then close both of its descriptors. */
static void *forward(void *argument) {
    struct direction *direction = argument;
    struct chunk *chunks = malloc(CHUNKS_MAX * sizeof *chunks);
    require(chunks != NULL, "malloc");
    int first = 0, count = 0, is_open = 1;
    while (is_open || count) {
        int64_t held_ns = count ? now_ns() - chunks[first].received_ns : 0;
        if (count && held_ns >= delay_ns) {
            __atomic_add_fetch(&counters->chunks, 1, __ATOMIC_RELAXED);
            __atomic_add_fetch(&counters->held_ns, held_ns, __ATOMIC_RELAXED);
            if (send(direction->sink, chunks[first].data, chunks[first].size, MSG_NOSIGNAL) < chunks[first].size) break;
            first = --count ? (first + 1) % CHUNKS_MAX : 0;
            continue;
        }
        struct timespec timeout = {(delay_ns - held_ns) / 1000000000, (delay_ns - held_ns) % 1000000000};
        struct pollfd source = {is_open && count < CHUNKS_MAX ? direction->source : -1, POLLIN, 0};
        if (ppoll(&source, 1, count ? &timeout : NULL, NULL) > 0) {
            is_open = receive(direction->source, &chunks[(first + count) % CHUNKS_MAX]);
            count += is_open;
        }
    }
    shutdown(direction->sink, SHUT_WR);
    close(direction->source);
    close(direction->sink);
    free(chunks);
    free(direction);
    return NULL;
}

static void start_thread(void *(*function)(void *), void *argument) {
    pthread_t thread;
    require(!pthread_create(&thread, NULL, function, argument) && !pthread_detach(thread), "pthread_create");
}

static void start_forwarding(int source, int sink) {
    struct direction *direction = malloc(sizeof *direction);
    require(direction != NULL, "malloc");
    *direction = (struct direction){dup(source), dup(sink)};
    start_thread(forward, direction);
}

/* Accepted connections inherit these options from their listener. */
static int open_socket(void) {
    int fd = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    require(fd >= 0, "socket");
    require(!setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on), "SO_REUSEADDR");
    require(!setsockopt(fd, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof on), "SO_TIMESTAMPNS");
    require(!setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on), "TCP_NODELAY");
    return fd;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

_Noreturn static void *serve(void *argument) {
    struct route *route = argument;
    struct sockaddr_in target = loopback(route->target_port);
    for (;;) {
        int near = accept(route->listener, NULL, NULL);
        require(near >= 0, "accept");
        int far = open_socket();
        if (!connect(far, (struct sockaddr *)&target, sizeof target)) {
            start_forwarding(near, far);
            start_forwarding(far, near);
        }
        close(near);
        close(far);
    }
}

int main(int argc, char **argv) {
    require(argc > 3, "usage: delay_proxy COUNTER_FILE DELAY_US PORT:TARGET_PORT...");
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, open(argv[1], O_RDWR), 0);
    require(counters != MAP_FAILED, argv[1]);
    delay_ns = atoll(argv[2]) * 1000;
    /* A network does not wait for a free core, so the proxy outranks the servers even if the benchmark runs under chrt.
       All threads inherit the timer slack and the priority. */
    prctl(PR_SET_TIMERSLACK, 1);
    struct sched_param scheduling;
    require(!sched_getparam(0, &scheduling), "sched_getparam");
    scheduling.sched_priority++;
    if (sched_setscheduler(0, SCHED_FIFO, &scheduling)) perror("no real-time priority");
    for (int index = 3; index < argc; index++) {
        struct route *route = malloc(sizeof *route);
        int port;
        require(route && sscanf(argv[index], "%d:%d", &port, &route->target_port) == 2, argv[index]);
        struct sockaddr_in address = loopback(port);
        route->listener = open_socket();
        require(!bind(route->listener, (struct sockaddr *)&address, sizeof address), "bind");
        require(!listen(route->listener, 64), "listen");
        start_thread(serve, route);
    }
    puts("ready");
    fflush(stdout);
    pause();
}
