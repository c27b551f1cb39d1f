/* The server of slowlun.py: a FUSE mount with one file, whose reads and writes all take the same time.
 *
 *     slowlun MOUNTPOINT BYTES CONTROL
 *
 * The mount point is a file. The content is in memory. A request takes effect when its time is over, so the data of a
 * write is not visible earlier. CONTROL is a file with a `struct control`.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define DEPTH 4096               /* Further requests wait in the kernel. */
#define LONGEST (1 << 20)        /* bytes of one request */
#define PARALLEL_WRITES (1 << 6) /* The headers before Linux 6.2 lack this flag. */
#define SECOND 1000000000L

static volatile struct control {
    int64_t latency_ns, most_in_flight;
} *control;

/* The requests from `answered` to `taken` are in flight, the oldest first. */
static struct transfer {
    uint64_t unique, offset, length;
    int64_t arrived;
    char *data; /* NULL for a read */
} ring[DEPTH];
static int64_t taken, answered;

static int device;
static char *content;
static uint64_t size;

static int64_t now(void)
{
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

static void reply(uint64_t unique, int error, void *body, size_t length)
{
    struct fuse_out_header header = {.len = sizeof header + length, .error = -error, .unique = unique};
    struct iovec parts[] = {{&header, sizeof header}, {body, length}};

    if (writev(device, parts, 2) < 0 && errno != ENOENT)
        err(1, "reply");
}

#define REPLY(unique, type, ...) reply(unique, 0, &(struct type){__VA_ARGS__}, sizeof(struct type))

static void take(uint64_t unique, uint64_t offset, uint64_t length, const void *data)
{
    if (offset >= size) {
        reply(unique, data ? ENOSPC : 0, NULL, 0);
        return;
    }
    struct transfer *transfer = &ring[taken++ % DEPTH];

    *transfer = (struct transfer){unique, offset, length < size - offset ? length : size - offset, now(), NULL};
    if (data) {
        if (!(transfer->data = malloc(length)))
            err(1, "a write");
        memcpy(transfer->data, data, length);
    }
    if (taken - answered > control->most_in_flight)
        control->most_in_flight = taken - answered;
}

/* Answers the requests that are due, and returns the nanoseconds to wait. A lower latency applies after 10 ms. */
static int64_t answer(void)
{
    for (; answered < taken; answered++) {
        struct transfer *transfer = &ring[answered % DEPTH];
        int64_t left = transfer->arrived + control->latency_ns - now();

        if (left > 0)
            return left < SECOND / 100 ? left : SECOND / 100;
        if (transfer->data) {
            memcpy(content + transfer->offset, transfer->data, transfer->length);
            free(transfer->data);
            REPLY(transfer->unique, fuse_write_out, .size = transfer->length);
        } else {
            reply(transfer->unique, 0, content + transfer->offset, transfer->length);
        }
    }
    return SECOND - 1;
}

static void serve(struct fuse_in_header *header)
{
    struct fuse_read_in *reading = (void *)(header + 1);
    struct fuse_write_in *writing = (void *)(header + 1);

    switch (header->opcode) {
    case FUSE_INIT:
        REPLY(header->unique, fuse_init_out, .major = 7, .minor = 31, .max_write = LONGEST, .max_pages = LONGEST / 4096,
              .flags = FUSE_ASYNC_READ | FUSE_ASYNC_DIO | FUSE_BIG_WRITES | FUSE_MAX_PAGES, .max_background = DEPTH,
              .congestion_threshold = DEPTH);
        break;
    case FUSE_GETATTR:
        REPLY(header->unique, fuse_attr_out, .attr_valid = 86400,
              .attr = {.ino = FUSE_ROOT_ID, .size = size, .blocks = size / 512, .mode = S_IFREG | 0600, .nlink = 1});
        break;
    case FUSE_OPEN:
        REPLY(header->unique, fuse_open_out, .open_flags = FOPEN_DIRECT_IO | PARALLEL_WRITES);
        break;
    case FUSE_STATFS:
        REPLY(header->unique, fuse_statfs_out, .st = {.bsize = 4096, .frsize = 4096, .blocks = size / 4096});
        break;
    case FUSE_READ:
        take(header->unique, reading->offset, reading->size, NULL);
        break;
    case FUSE_WRITE:
        take(header->unique, writing->offset, writing->size, writing + 1);
        break;
    default: /* After this answer to a flush, the kernel lets all flushes succeed. */
        reply(header->unique, ENOSYS, NULL, 0);
    }
}

int main(int argc, char **argv)
{
    static uint64_t request[(LONGEST + 4096) / sizeof(uint64_t)];
    char options[80];

    if (argc != 4)
        errx(2, "usage: slowlun MOUNTPOINT BYTES CONTROL");
    size = strtoull(argv[2], NULL, 10);
    content = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, open(argv[3], O_RDWR), 0);
    if (content == MAP_FAILED || control == MAP_FAILED)
        err(1, "mmap");
    device = open("/dev/fuse", O_RDWR | O_NONBLOCK);
    snprintf(options, sizeof options, "fd=%d,rootmode=%o,user_id=0,group_id=0", device, S_IFREG);
    if (device < 0 || mount("slowlun", argv[1], "fuse.slowlun", MS_NOSUID | MS_NODEV, options) != 0)
        err(1, "cannot mount %s", argv[1]);
    puts("mounted");
    fflush(stdout);

    /* The end of the standard input ends the server, so it does not outlive its parent. */
    for (struct pollfd ready[] = {{STDIN_FILENO, POLLIN, 0}, {device, POLLIN, 0}}; !ready[0].revents;) {
        struct timespec wait = {.tv_nsec = answer()};

        if (taken - answered == DEPTH)
            ppoll(ready, 1, &wait, NULL);
        else if (read(device, request, sizeof request) > 0)
            serve((void *)request);
        else if (errno == EAGAIN)
            ppoll(ready, 2, &wait, NULL);
        else
            break;
    }
    umount2(argv[1], MNT_DETACH);
    return 0;
}
