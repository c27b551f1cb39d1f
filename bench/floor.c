/* The floor of bench/vm.py: the least work with which a FUSE server can carry the image of a virtual machine.
 *
 *     floor BACKING MOUNTPOINT
 *
 * The mount has one file, vm.img, with the bytes of BACKING. One thread takes all requests that wait, submits them with
 * one io_submit, and answers each when it has completed. There is no cache, no allocation, no journal and no cluster.
 */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 34
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse_lowlevel.h>
#include <linux/aio_abi.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/syscall.h>
#include <unistd.h>

#define IMAGE 2            /* the inode of vm.img */
#define DEPTH 128          /* transfers under way */
#define LONGEST (1 << 20)  /* bytes of one transfer */
#define VALID 86400.0      /* seconds for which the kernel may keep names and attributes */

static int backing, completions;
static off_t image_size;
static aio_context_t context;

/* A transfer has the same index in these three arrays. */
static struct iocb blocks[DEPTH];
static fuse_req_t callers[DEPTH];
static char *buffers[DEPTH];

static int unused[DEPTH], unused_count;
static struct iocb *batch[DEPTH];
static int batch_count;

static void describe(fuse_ino_t inode, struct stat *status)
{
    memset(status, 0, sizeof *status);
    status->st_ino = inode;
    status->st_nlink = 1;
    status->st_mode = inode == IMAGE ? S_IFREG | 0600 : S_IFDIR | 0700;
    status->st_size = inode == IMAGE ? image_size : 0;
}

static void serve_init(void *data, struct fuse_conn_info *connection)
{
    connection->max_write = LONGEST;
    connection->max_background = connection->congestion_threshold = DEPTH / 2;
}

static void serve_lookup(fuse_req_t request, fuse_ino_t parent, const char *name)
{
    struct fuse_entry_param entry = {.ino = IMAGE, .attr_timeout = VALID, .entry_timeout = VALID};

    describe(IMAGE, &entry.attr);
    if (strcmp(name, "vm.img") == 0)
        fuse_reply_entry(request, &entry);
    else
        fuse_reply_err(request, ENOENT);
}

static void serve_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    struct stat status;

    describe(inode, &status);
    fuse_reply_attr(request, &status, VALID);
}

static void serve_open(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    file->direct_io = 1;
    fuse_reply_open(request, file);
}

/* Adds a transfer to the batch. `data` is NULL for a read. */
static void add(fuse_req_t request, const char *data, size_t length, off_t offset)
{
    if (length > LONGEST) {
        fuse_reply_err(request, EINVAL);
        return;
    }
    int index = unused[--unused_count];
    struct iocb *block = &blocks[index];

    if (data)
        memcpy(buffers[index], data, length); /* libfuse's buffer is not aligned, and is used again */
    callers[index] = request;
    block->aio_lio_opcode = data ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD;
    block->aio_nbytes = length;
    block->aio_offset = offset;
    batch[batch_count++] = block;
}

static void serve_read(fuse_req_t request, fuse_ino_t inode, size_t length, off_t offset, struct fuse_file_info *file)
{
    add(request, NULL, length, offset);
}

static void serve_write(fuse_req_t request, fuse_ino_t inode, const char *data, size_t length, off_t offset,
                        struct fuse_file_info *file)
{
    add(request, data, length, offset);
}

static void serve_fsync(fuse_req_t request, fuse_ino_t inode, int data_only, struct fuse_file_info *file)
{
    fuse_reply_err(request, fdatasync(backing) == 0 ? 0 : errno);
}

static void submit(void)
{
    for (long sent = 0, count; sent < batch_count; sent += count)
        if ((count = syscall(SYS_io_submit, context, batch_count - sent, batch + sent)) <= 0)
            err(1, "io_submit");
    batch_count = 0;
}

static void answer(void)
{
    struct io_event events[DEPTH];
    eventfd_t ignored;

    eventfd_read(completions, &ignored);
    long count = syscall(SYS_io_getevents, context, 0L, (long)DEPTH, events, NULL);
    for (struct io_event *event = events; event < events + count; event++) {
        int index = event->data;

        if (event->res < 0)
            fuse_reply_err(callers[index], -event->res);
        else if (blocks[index].aio_lio_opcode == IOCB_CMD_PWRITE)
            fuse_reply_write(callers[index], event->res);
        else
            fuse_reply_buf(callers[index], buffers[index], event->res);
        unused[unused_count++] = index;
    }
}

static void prepare(const char *path)
{
    if ((backing = open(path, O_RDWR | O_DIRECT)) < 0)
        err(1, "%s", path);
    image_size = lseek(backing, 0, SEEK_END);
    if ((completions = eventfd(0, EFD_NONBLOCK)) < 0 || syscall(SYS_io_setup, DEPTH, &context) != 0)
        err(1, "asynchronous I/O");
    for (int index = 0; index < DEPTH; index++) {
        if (!(buffers[index] = aligned_alloc(4096, LONGEST)))
            err(1, "buffers");
        blocks[index] = (struct iocb){
            .aio_data = index,
            .aio_fildes = backing,
            .aio_buf = (uintptr_t)buffers[index],
            .aio_flags = IOCB_FLAG_RESFD,
            .aio_resfd = completions,
        };
        unused[unused_count++] = index;
    }
}

int main(int argc, char **argv)
{
    static const struct fuse_lowlevel_ops operations = {
        .init = serve_init,
        .lookup = serve_lookup,
        .getattr = serve_getattr,
        .open = serve_open,
        .read = serve_read,
        .write = serve_write,
        .fsync = serve_fsync,
    };
    struct fuse_args arguments = FUSE_ARGS_INIT(1, argv);
    struct fuse_buf received = {0};

    if (argc != 3)
        errx(2, "usage: floor BACKING MOUNTPOINT");
    prepare(argv[1]);
    struct fuse_session *session = fuse_session_new(&arguments, &operations, sizeof operations, NULL);
    if (!session || fuse_session_mount(session, argv[2]) != 0)
        errx(1, "cannot mount %s", argv[2]);
    int device = fuse_session_fd(session);
    fcntl(device, F_SETFL, O_NONBLOCK);

    while (!fuse_session_exited(session)) {
        struct pollfd ready[] = {{.fd = unused_count ? device : -1, .events = POLLIN}, {.fd = completions, .events = POLLIN}};

        if (poll(ready, 2, -1) < 0 && errno != EINTR)
            err(1, "poll");
        if (ready[0].revents) {
            while (unused_count && fuse_session_receive_buf(session, &received) > 0)
                fuse_session_process_buf(session, &received);
            submit();
        }
        if (ready[1].revents)
            answer();
    }
    return 0;
}
