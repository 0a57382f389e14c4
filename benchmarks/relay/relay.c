// relay: forwards TCP connections on loopback, and delays their bytes by a fixed time in each direction.
//
//     relay MICROSECONDS PORT...
//
// It prints one line with a listening port for each PORT. When its standard input ends, it prints the mean delay that it
// achieved, in microseconds, and exits. The delay runs from the kernel's receive timestamp, so it includes the time
// that the relay took to wake up.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#define MAX_FDS 1024
#define MAX_EVENTS 64
#define NS_PER_S 1000000000

typedef struct {
    int target_port;  // of a listening socket, else 0
    int other;        // the socket of the other side
    int ended;        // whether the end of its input has been passed on
} Socket;

// The bytes of one read. A length of 0 is the end of the input.
typedef struct Chunk {
    struct Chunk *next;
    int64_t received_ns;
    int from;
    size_t length;
    char data[];
} Chunk;

static Socket sockets[MAX_FDS];
// All chunks have the same delay, so one queue keeps them in order. Writes block, which bounds it.
static Chunk *head, **tail = &head;
static int epoll_fd;
static int64_t delay_ns, held_ns, chunks;

static int checked(int result, const char *what) {
    if (result >= 0) return result;
    perror(what);
    exit(3);
}

static int64_t nanoseconds(struct timespec t) { return (int64_t)t.tv_sec * NS_PER_S + t.tv_nsec; }

// Uses the clock of the receive timestamps.
static int64_t now_ns(void) {
    struct timespec t;
    clock_gettime(CLOCK_REALTIME, &t);
    return nanoseconds(t);
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

static void watch(int fd, Socket state) {
    if (fd >= MAX_FDS) {
        fprintf(stderr, "more than %d sockets\n", MAX_FDS);
        exit(3);
    }
    sockets[fd] = state;
    checked(epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}}), "epoll_ctl");
}

// Returns the port that leads to `target_port`.
static int listen_for(int target_port) {
    struct sockaddr_in address = loopback(0);
    socklen_t size = sizeof address;
    int fd = checked(socket(AF_INET, SOCK_STREAM, 0), "socket");
    checked(bind(fd, (void *)&address, size), "bind");
    checked(listen(fd, SOMAXCONN), "listen");
    checked(getsockname(fd, (void *)&address, &size), "getsockname");
    watch(fd, (Socket){.target_port = target_port});
    return ntohs(address.sin_port);
}

static void forward(int from, int to) {
    int on = 1;
    setsockopt(from, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    setsockopt(from, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof on);
    watch(from, (Socket){.other = to});
}

static void accept_from(int listener) {
    struct sockaddr_in address = loopback(sockets[listener].target_port);
    int near = checked(accept(listener, NULL, NULL), "accept"), far = checked(socket(AF_INET, SOCK_STREAM, 0), "socket");
    if (connect(far, (void *)&address, sizeof address)) {  // the server is not up
        close(near);
        close(far);
        return;
    }
    forward(near, far);
    forward(far, near);
}

static void receive(int fd) {
    static char data[1 << 16];
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
    struct iovec buffer = {data, sizeof data};
    struct msghdr message = {.msg_iov = &buffer, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    ssize_t count = recvmsg(fd, &message, 0);
    size_t length = count > 0 ? count : 0;
    struct cmsghdr *stamp = length ? CMSG_FIRSTHDR(&message) : NULL;
    Chunk *chunk = malloc(sizeof *chunk + length);
    checked(chunk ? 0 : -1, "malloc");
    *chunk = (Chunk){NULL, stamp ? nanoseconds(*(struct timespec *)CMSG_DATA(stamp)) : now_ns(), fd, length};
    memcpy(chunk->data, data, length);
    *tail = chunk;
    tail = &chunk->next;
    if (!length) epoll_ctl(epoll_fd, EPOLL_CTL_DEL, fd, NULL);
}

static void deliver(const Chunk *chunk) {
    int to = sockets[chunk->from].other;
    if (chunk->length) {
        held_ns += now_ns() - chunk->received_ns;
        chunks++;
        send(to, chunk->data, chunk->length, MSG_NOSIGNAL);  // after a failure, the input of `to` ends as well
    } else if (sockets[to].ended) {
        close(chunk->from);
        close(to);
    } else {
        sockets[chunk->from].ended = 1;
        shutdown(to, SHUT_WR);
    }
}

// Delivers the chunks that are due, and sets the timer for the next one. Setting a timer also clears its readiness.
static void deliver_due(int timer) {
    static int64_t armed_ns;
    while (head && head->received_ns + delay_ns <= now_ns()) {
        Chunk *chunk = head;
        if (!(head = chunk->next)) tail = &head;
        deliver(chunk);
        free(chunk);
    }
    int64_t due_ns = head ? head->received_ns + delay_ns : 0;
    if (due_ns == armed_ns) return;
    struct itimerspec when = {.it_value = {due_ns / NS_PER_S, due_ns % NS_PER_S}};
    checked(timerfd_settime(timer, TFD_TIMER_ABSTIME, &when, NULL), "timerfd_settime");
    armed_ns = due_ns;
}

int main(int argc, char **argv) {
    if (argc < 3 || (delay_ns = 1000 * atol(argv[1])) <= 0) {
        fprintf(stderr, "usage: relay MICROSECONDS PORT...\n");
        return 2;
    }
    // A network does not wait for a free core. Without the privilege for this, the mean delay shows the difference.
    sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
    epoll_fd = checked(epoll_create1(0), "epoll_create1");
    int timer = checked(timerfd_create(CLOCK_REALTIME, 0), "timerfd_create");
    watch(timer, (Socket){0});
    watch(STDIN_FILENO, (Socket){0});
    for (int i = 2; i < argc; i++) printf("%d%c", listen_for(atoi(argv[i])), i + 1 < argc ? ' ' : '\n');
    fflush(stdout);
    for (;;) {
        struct epoll_event events[MAX_EVENTS];
        int count = epoll_wait(epoll_fd, events, MAX_EVENTS, -1);
        for (int i = 0; i < count; i++) {
            int fd = events[i].data.fd;
            if (fd == STDIN_FILENO) {
                printf("%.1f\n", chunks ? held_ns / 1e3 / chunks : 0);
                return 0;
            }
            if (sockets[fd].target_port) accept_from(fd);
            else if (fd != timer) receive(fd);
        }
        deliver_due(timer);
    }
}
