/* The formats of FUSE and of Linux's asynchronous I/O, for _threads.c. */
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/fs.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define STAMP 16 /* This is the same as in ledger.py. */

/* These are the opcodes and flags of FUSE, as in protocol.py. */
enum { READ = 15, WRITE = 16, RELEASE = 18, FSYNC = 20, RELEASEDIR = 29 };
enum { WRITE_CACHE = 1 << 0, READ_LOCK_OWNER = 1 << 1, FSYNC_DATA_ONLY = 1 << 0 };

/* A request is a fuse_in_header with a fuse_read_in or a fuse_write_in. The data follows it. */
struct request {
    uint32_t length, opcode;
    uint64_t unique, node;
    uint32_t user, group, pid;
    uint16_t extensions, padding;
    uint64_t handle;
    union {
        uint64_t offset;
        uint32_t sync_flags;
    };
    uint32_t size, kind;
    uint64_t lock_owner;
    uint32_t flags, reserved;
};
#define FSYNC_LENGTH offsetof(struct request, size)

/* A reply is a fuse_out_header. That of a write has a fuse_write_out too. */
struct reply {
    uint32_t length;
    int32_t error;
    uint64_t unique;
    uint32_t written, padding;
};
#define REPLY_HEADER offsetof(struct reply, written)

/* The number of a context is the address of this ring (fs/aio.c). */
struct ring {
    unsigned id, count, head, tail, magic, compatible_features, incompatible_features, header_length;
    struct io_event events[];
};
#define RING_MAGIC 0xa10a10a1

/* Returns whether a request is a plain read, write or fdatasync. `room` is the length of its slot's data. */
static int is_transfer(const struct request *request, size_t length, size_t room)
{
    if (length < FSYNC_LENGTH || request->length != length || request->extensions)
        return 0;
    if (request->opcode == READ)
        return length == sizeof *request && request->kind & READ_LOCK_OWNER && request->size <= room;
    if (request->opcode == WRITE)
        return length == sizeof *request + request->size && !(request->kind & WRITE_CACHE) &&
               !(request->flags & (O_APPEND | (O_SYNC & ~O_DSYNC)));
    return request->opcode == FSYNC && length == FSYNC_LENGTH && request->sync_flags & FSYNC_DATA_ONLY;
}

static int is_durable(const struct request *request)
{
    return request->opcode == WRITE && request->flags & O_DSYNC;
}

/* Reads a request so that its data begins at `data`. Returns its length, 0 if there is none, or -1 with errno. */
static ssize_t read_request(int fuse, void *stamp, char *data, size_t room)
{
    char *request = data - sizeof(struct request);
    struct iovec buffers[] = {{stamp, STAMP}, {request + STAMP, sizeof(struct request) - STAMP + room}};
    ssize_t length = readv(fuse, buffers, 2);

    if (length > 0)
        memcpy(request, stamp, STAMP);
    return length < 0 && (errno == EAGAIN || errno == ENOENT || errno == EINTR) ? 0 : length;
}

/* Answers a transfer. The reply to a read overwrites the end of its request. Returns whether the kernel took it. */
static int write_reply(int fuse, uint64_t unique, uint32_t opcode, int error, char *data, uint32_t size)
{
    struct reply head = {.length = REPLY_HEADER, .error = -error, .unique = unique, .written = size};
    void *message = &head;

    if (!error && opcode == WRITE)
        head.length = sizeof head;
    if (!error && opcode == READ) {
        head.length += size;
        message = memcpy(data - REPLY_HEADER, &head, REPLY_HEADER);
    }
    return write(fuse, message, head.length) >= 0;
}

/* Describes the transfer of a slot, whose result is signalled to the eventfd `wake`. */
static struct iocb describe(size_t index, uint32_t opcode, int disk, int wake, char *data, size_t size, int64_t place)
{
    struct iocb control = {
        .aio_data = index,
        .aio_lio_opcode = IOCB_CMD_FDSYNC,
        .aio_fildes = disk,
        .aio_flags = IOCB_FLAG_RESFD,
        .aio_resfd = wake,
    };
    if (opcode != FSYNC) {
        control.aio_lio_opcode = opcode == WRITE ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD;
        control.aio_buf = (uintptr_t)data;
        control.aio_nbytes = size;
        control.aio_offset = place;
    }
    return control;
}

/* Returns a context for `count` transfers, or NULL with errno. */
static struct ring *open_ring(long count)
{
    aio_context_t context = 0;

    if (syscall(SYS_io_setup, count, &context) != 0)
        return NULL;
    struct ring *ring = (struct ring *)context;
    if (ring->magic == RING_MAGIC && !ring->incompatible_features && ring->header_length == sizeof *ring)
        return ring;
    syscall(SYS_io_destroy, ring);
    errno = ENOSYS;
    return NULL;
}
