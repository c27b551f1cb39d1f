/* The direct threads: they read all requests of a mount, serve those that the table covers, and queue the others for
 * Python (docs/internals/design/direct-threads.md). Nothing here calls Python, or needs its lock.
 *
 * One mutex guards everything in `struct server`. Each function is called with it, and gives it up only around a system
 * call or a wait. A request has one slot from its arrival to its reply, and moves through these lists:
 *
 *   free -> queued -> Python
 *   free -> [waiting] -> ready -> the disk -> ended or read -> its reply
 *                                                           -> results -> Python
 *
 * A failed transfer goes to `results` at once, because Python must get its error before it answers or permits a flush.
 *
 * Two calls can wait for long: a submission for the disk's queue, and the reply to a read for a page whose lock only a
 * later request of this mount frees (FUSE-41). One thread always stays out of both.
 */
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/queue.h>
#include <time.h>

#include "extents.h"
#include "kernel.h"

#define THREADS_MAX 4
#define STACK_SIZE (256 << 10)
#define BATCH_MAX 16            /* After so many requests, or so many of their bytes, their transfers begin. */
#define BATCH_BYTES (512 << 10)
#define SMALL (64 << 10)        /* These three are the same as in loop.py and grants.py. */
#define BYTES_MAX (16 << 20)
#define WEIGHT_MAX (8 << 20)
#define QUEUED_MAX (128 << 20)  /* While so many bytes wait for Python, no request is read. */
#define LARGE_MAX 64            /* So many slots keep all their memory. */
#define HANDLES_MAX 64          /* The loop serves further open files of one image. */
#define CHAINS 1021
#define BUCKETS 104             /* These two are the same as in base/latency.py. */
#define UNIT_BITS 10
#define LEASE_MARK 0xfffff      /* This is the same as MARK in ipc/page.py. */
#define RELEASING ((uint64_t)1 << 62) /* This is the same as in ledger.py. */
#define NUMBER_MASK (((uint64_t)1 << 48) - 1) /* This is the same as INO_MASK in api/gfs.py. */

#define MILLISECOND INT64_C(1000000)
#define POLL_NS (MILLISECOND / 10)
#define LOOK_NS (4 * MILLISECOND)    /* The spare thread looks so often whether the others need help. */
#define HELP_NS (200 * MILLISECOND)  /* It then works for so long. */
#define DELAYED_NS (2 * MILLISECOND) /* These three are the same as in real/polling.py. */
#define REST 16
#define REST_MAX_NS (250 * MILLISECOND)

/* These are the rights of a file, as in table.py. */
enum { MAY_WRITE = 1, MAY_FLUSH = 2, REPORTS_WRITE = 4 };

TAILQ_HEAD(slots, slot);
TAILQ_HEAD(files, file);

struct latencies {
    uint64_t total, counts[BUCKETS];
};

struct usage {
    uint64_t reads, read_bytes, writes, write_bytes, flushes;
    struct latencies latencies;
};

struct file {
    uint64_t number, handles[HANDLES_MAX];
    unsigned handle_count, rights;
    struct map map;
    size_t weight;
    struct slots under_way, waiting;
    struct usage usage;
    int is_used, is_written, is_removed; /* A removed file stays until Python has taken its usage. */
    LIST_ENTRY(file) in_chain;
    TAILQ_ENTRY(file) in_turns, in_used, in_written;
};

struct slot {
    struct iocb control;
    char *data;
    struct file *file; /* This is set from the admission until the reply, or until Python recalls the transfer. */
    uint64_t serial, first, end, clearance, covers;
    int64_t arrived, sent, result;
    uint32_t length, opcode, size;
    int is_durable, is_large, is_lent; /* Python has a lent slot, and must give it back. */
    TAILQ_ENTRY(slot) in_list, in_file;
};

/* The kernel does not repeat a RELEASE, so the guardian needs its handle. */
struct rows {
    volatile uint64_t unique, releasing;
};

/* An eventfd for Python. It is written after the mutex is given up, because Python then needs that at once. */
struct bell {
    int fd, is_set, is_due;
};

struct worker {
    struct server *server;
    pthread_t thread;
    int64_t active_at, polls_until, rests_until;
    int64_t replies_since; /* This is 0 unless it writes the reply to a read. */
    int64_t waited[2]; /* These are the last waits for a request, and for the disk. */
    int awaits_disk, is_joined;
};

struct server {
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    int fuse, disk, wake, epoll;
    struct ring *ring, *ring_of_loop, *ring_of_reads; /* The last one has the disk's short reads, or is NULL. */
    unsigned handled; /* Python has handled the errors before this place in `ring_of_loop`. */
    struct bell requests, news;

    struct slot *slots;
    size_t count, room, large_count, used, payload, queued_bytes, used_peak, payload_peak, on_disk, bytes, flushing;
    struct slots large, small, queued, ready, ended, read, results;
    void *stamp;
    struct rows *rows; /* The ledger has these for each slot, and for the request that Python has given back last. */

    LIST_HEAD(, file) chains[CHAINS];
    struct files turns, used_files, written_files;
    size_t map_bytes;

    const uint64_t *lease; /* This is NULL without a cluster. */
    uint64_t lease_mark, clearance, sector;
    int64_t writes_until;
    int can_flush, has_failure;

    uint64_t received, written, durable;
    struct latencies latencies;

    struct worker workers[THREADS_MAX];
    int started, working, parallel, sleeping, submitting;
    int replying, confirming; /* So many threads answer a read, and a write or a flush. */
    int may_poll, may_read, is_receiving, reads_again, is_full, is_watched, is_ending, error;
    int64_t idle_at, turned_at, changed_at, called_at; /* At the last one, a call has begun that can wait. */
};

static int64_t now_ns(void)
{
    struct timespec time;

    clock_gettime(CLOCK_BOOTTIME, &time);
    return time.tv_sec * 1000 * MILLISECOND + time.tv_nsec;
}

static void lock(struct server *server)
{
    pthread_mutex_lock(&server->mutex);
}

static void unlock(struct server *server)
{
    int has_requests = server->requests.is_due, has_news = server->news.is_due;

    server->requests.is_due = server->news.is_due = 0;
    pthread_mutex_unlock(&server->mutex);
    if (has_requests)
        eventfd_write(server->requests.fd, 1);
    if (has_news)
        eventfd_write(server->news.fd, 1);
}

static void set_bell(struct bell *bell)
{
    if (!bell->is_set)
        bell->is_set = bell->is_due = 1;
}

/* If the write is still to come, the bell stays set, and Python comes back. */
static void clear_bell(struct bell *bell)
{
    eventfd_t count;

    if (bell->is_set && eventfd_read(bell->fd, &count) == 0)
        bell->is_set = 0;
}

static void add_latency(struct latencies *latencies, uint64_t duration)
{
    uint64_t units = duration >> UNIT_BITS, bucket = 0;

    for (; units >= 8; units >>= 1)
        bucket += 4;
    latencies->counts[MIN(bucket + units, BUCKETS - 1)]++;
    latencies->total += duration;
}

/* --- slots ------------------------------------------------------------------------------------------------------- */

static struct request *request_in(const struct slot *slot)
{
    return (struct request *)slot->data - 1;
}

static size_t large_bytes(const struct slot *slot)
{
    return slot->size > SMALL ? slot->size : 0;
}

static struct slot *pop(struct slots *list)
{
    struct slot *slot = TAILQ_FIRST(list);

    if (slot)
        TAILQ_REMOVE(list, slot, in_list);
    return slot;
}

static void put_free(struct server *server, struct slot *slot)
{
    struct slots *list = slot->is_large ? &server->large : &server->small;

    TAILQ_INSERT_HEAD(list, slot, in_list);
}

/* Moves a large read to a free slot of this kind, and returns its slot. It needs no memory while it waits. So a few
 * large slots serve any number of such reads, and no pages are allocated for them. */
static struct slot *move_read(struct server *server, struct slot *slot, int is_large)
{
    int moves = slot->opcode == READ && large_bytes(slot) && slot->is_large != is_large;
    struct slot *other = moves ? pop(is_large ? &server->large : &server->small) : NULL;
    if (!other)
        return slot;

    char *data = other->data;
    *other = *slot;
    other->data = data;
    other->is_large = is_large;
    *request_in(other) = *request_in(slot);
    server->rows[other - server->slots] = server->rows[slot - server->slots];
    server->rows[slot - server->slots] = (struct rows){0};
    put_free(server, slot);
    return other;
}

/* This is `release_pages` of real/proc/resident.py. */
static void release_pages(char *start, size_t length)
{
    enum { DONTNEED_LOCKED = 24, LOCK_ON_FAULT = 1 };

    if (madvise(start, length, DONTNEED_LOCKED) != 0 && madvise(start, length, MADV_DONTNEED) != 0) {
        munlock(start, length);
        madvise(start, length, MADV_DONTNEED);
        syscall(SYS_mlock2, start, length, LOCK_ON_FAULT);
    }
}

static void free_slot(struct server *server, struct slot *slot)
{
    if (!slot->is_large && (slot->size > SMALL || slot->length > sizeof(struct request) + SMALL)) {
        if (server->large_count < LARGE_MAX) {
            slot->is_large = 1;
            server->large_count++;
        } else {
            unlock(server);
            release_pages(slot->data + SMALL, server->room - SMALL);
            lock(server);
        }
    }
    server->rows[slot - server->slots] = (struct rows){0};
    server->used--;
    server->payload -= slot->length;
    put_free(server, slot);
    if (server->is_full)
        eventfd_write(server->wake, 1);
    server->is_full = 0;
}

static void queue_for_python(struct server *server, struct slot *slot)
{
    server->queued_bytes += slot->length;
    slot->serial = server->received - 1;
    TAILQ_INSERT_TAIL(&server->queued, slot, in_list);
    set_bell(&server->requests);
}

/* --- admission --------------------------------------------------------------------------------------------------- */

static struct file *find_file(struct server *server, uint64_t number)
{
    struct file *file;

    LIST_FOREACH(file, &server->chains[number % CHAINS], in_chain)
        if (file->number == number)
            break;
    return file;
}

static int has_handle(const struct file *file, uint64_t handle)
{
    for (unsigned index = 0; index < file->handle_count; index++)
        if (file->handles[index] == handle)
            return 1;
    return 0;
}

static int needs_flush(const struct slot *slot)
{
    return slot->opcode == FSYNC || slot->is_durable;
}

static int is_failure(int64_t result)
{
    return result < 0 && result != -EAGAIN;
}

static int has_error_from(const struct ring *ring, unsigned first)
{
    unsigned tail = __atomic_load_n(&ring->tail, __ATOMIC_ACQUIRE);

    for (unsigned at = first; at != tail; at = (at + 1) % ring->count)
        if (is_failure(ring->events[at].res))
            return 1;
    return 0;
}

/* Returns whether a transfer of Python has failed, and Python has not acted on that yet (DISK-3). The loop's ring has
 * room for twice its transfers, so a result stays there for longer than Python has it in hand. */
static int has_unhandled_error(const struct server *server)
{
    const struct ring *reads = server->ring_of_reads;

    return has_error_from(server->ring_of_loop, server->handled) ||
           (reads && has_error_from(reads, __atomic_load_n(&reads->head, __ATOMIC_ACQUIRE)));
}

/* FUSE-12. corrald can end the lease at any time, so its word is read anew. */
static int may_reply(const struct server *server, const struct slot *slot, int64_t now)
{
    if (server->lease) {
        uint64_t until = __atomic_load_n(server->lease, __ATOMIC_ACQUIRE);
        if ((until & LEASE_MARK) != server->lease_mark || (uint64_t)now >= until)
            return 0;
    }
    if (needs_flush(slot) && (!server->can_flush || has_unhandled_error(server)))
        return 0;
    return slot->clearance && slot->clearance == server->clearance;
}

static int may_submit(const struct server *server, const struct slot *slot, int64_t now)
{
    return may_reply(server, slot, now) && (slot->opcode == READ || now < server->writes_until);
}

/* Returns the offset of a request on the disk, 0 for a flush, and -1 if the table does not cover it. */
static int64_t look_up(const struct server *server, const struct file *file, struct slot *slot)
{
    unsigned needed = (slot->opcode == WRITE ? MAY_WRITE : 0) | (needs_flush(slot) ? MAY_FLUSH : 0);
    uint64_t offset = request_in(slot)->offset;

    slot->first = slot->end = 0;
    if (needed & ~file->rights)
        return -1;
    if (slot->opcode == FSYNC)
        return 0;
    if (!slot->size || (offset | slot->size) % server->sector || offset > INT64_MAX)
        return -1;
    slot->first = offset / BLOCK;
    slot->end = howmany(offset + slot->size, BLOCK);
    uint64_t block = find_place(&file->map, slot->first, slot->end, slot->opcode == WRITE);
    return block ? (int64_t)(block * BLOCK + offset % BLOCK) : -1;
}

static int has_room(const struct server *server, const struct file *file, const struct slot *slot)
{
    return file->weight < WEIGHT_MAX && (slot->size <= SMALL || server->bytes < BYTES_MAX);
}

static void begin_transfer(struct server *server, struct file *file, struct slot *slot, int64_t place)
{
    slot->control =
        describe(slot - server->slots, slot->opcode, server->disk, server->wake, slot->data, slot->size, place);
    slot->control.aio_rw_flags = slot->is_durable ? RWF_DSYNC : 0;
    slot->covers = server->written;
    slot->file = file;
    file->weight += MAX(slot->size, SMALL);
    server->on_disk++;
    server->bytes += large_bytes(slot);
    server->flushing += slot->opcode == FSYNC;
    TAILQ_INSERT_TAIL(&file->under_way, slot, in_file);
    TAILQ_INSERT_TAIL(&server->ready, slot, in_list);
    if (slot->opcode == WRITE && file->rights & REPORTS_WRITE && !file->is_written) {
        file->is_written = 1;
        TAILQ_INSERT_TAIL(&server->written_files, file, in_written);
        set_bell(&server->news);
    }
}

/* Begins a transfer, lets it wait for its turn, or queues it. A request that has waited is looked up again. */
static void admit(struct server *server, struct file *file, struct slot *slot, int64_t now)
{
    slot->clearance = server->clearance;
    slot->sent = now;
    int64_t place = may_submit(server, slot, now) ? look_up(server, file, slot) : -1;

    if (place < 0) {
        queue_for_python(server, slot);
    } else if (has_room(server, file, slot)) {
        begin_transfer(server, file, move_read(server, slot, 1), place);
    } else {
        slot = move_read(server, slot, 0);
        if (TAILQ_EMPTY(&file->waiting))
            TAILQ_INSERT_TAIL(&server->turns, file, in_turns);
        TAILQ_INSERT_TAIL(&file->waiting, slot, in_list);
    }
}

/* Takes the oldest waiting request of a file, which then has the last turn. */
static struct slot *take_turn(struct server *server, struct file *file)
{
    struct slot *slot = pop(&file->waiting);

    TAILQ_REMOVE(&server->turns, file, in_turns);
    if (!TAILQ_EMPTY(&file->waiting))
        TAILQ_INSERT_TAIL(&server->turns, file, in_turns);
    return slot;
}

static void admit_waiting(struct server *server, int64_t now)
{
    for (struct file *file = TAILQ_FIRST(&server->turns); file;) {
        if (has_room(server, file, TAILQ_FIRST(&file->waiting))) {
            admit(server, file, take_turn(server, file), now);
            file = TAILQ_FIRST(&server->turns);
        } else {
            file = TAILQ_NEXT(file, in_turns);
        }
    }
}

static void leave_file(struct slot *slot)
{
    TAILQ_REMOVE(&slot->file->under_way, slot, in_file);
    slot->file->weight -= MAX(slot->size, SMALL);
    slot->file = NULL;
}

/* --- requests and results ---------------------------------------------------------------------------------------- */

static void dispatch(struct server *server, struct slot *slot, size_t length)
{
    const struct request *request = request_in(slot);

    /* FUSE-13: the next request overwrites the stamp. */
    int releases = request->opcode == RELEASE || request->opcode == RELEASEDIR;
    server->rows[slot - server->slots] = (struct rows){request->unique, releases ? RELEASING | request->handle : 0};
    server->received++;
    server->used++;
    server->payload += length;
    server->used_peak = MAX(server->used_peak, server->used);
    server->payload_peak = MAX(server->payload_peak, server->payload);

    slot->length = length;
    slot->opcode = is_transfer(request, length, server->room) ? request->opcode : 0;
    slot->size = slot->opcode == READ || slot->opcode == WRITE ? request->size : 0;
    slot->is_durable = slot->opcode && is_durable(request);
    struct file *file = slot->opcode ? find_file(server, request->node & NUMBER_MASK) : NULL;
    /* The last fifth of the slots is more than the loop takes, so other requests arrive even if the disk hangs. */
    if (file && has_handle(file, request->handle) && server->used <= server->count - server->count / 5)
        admit(server, file, slot, slot->arrived = now_ns());
    else
        queue_for_python(server, slot);
}

/* Reads a batch of requests, and returns whether the kernel may have more. Only one thread reads at a time, so Python
 * gets its requests in the kernel's order. */
static int receive(struct server *server)
{
    for (size_t count = 0, bytes = 0; count < BATCH_MAX && bytes < BATCH_BYTES; count++) {
        server->reads_again = server->is_receiving;
        if (server->is_receiving || !server->may_read)
            return 0;
        server->is_full = server->used == server->count || server->queued_bytes >= QUEUED_MAX;
        if (server->is_full)
            return 0;
        struct slot *slot = pop(TAILQ_EMPTY(&server->large) ? &server->small : &server->large);

        server->is_receiving = 1;
        unlock(server);
        ssize_t length = read_request(server->fuse, server->stamp, slot->data, server->room);
        int error = errno;
        lock(server);
        server->is_receiving = 0;

        if (length < 0) {
            server->error = error;
            server->may_read = 0;
            set_bell(&server->requests);
        }
        if (length <= 0) {
            put_free(server, slot);
            return server->reads_again;
        }
        dispatch(server, slot, length);
        bytes += slot->size;
    }
    return 1;
}

static void end_transfer(struct server *server, struct slot *slot, int64_t result)
{
    slot->result = result;
    server->on_disk--;
    server->bytes -= large_bytes(slot);
    server->flushing -= slot->opcode == FSYNC;
    if (is_failure(result)) { /* The disk may have lost its cache, so Python decides about all replies. */
        server->has_failure = 1;
        server->clearance = 0;
    }
}

/* The transfer stays under way for its file until Python has taken it. */
static void leave_to_python(struct server *server, struct slot *slot)
{
    TAILQ_INSERT_TAIL(&server->results, slot, in_list);
    set_bell(&server->news);
}

static int count_in_calls(const struct server *server)
{
    return server->submitting + server->replying;
}

static int can_begin(const struct server *server, const struct slots *list)
{
    return !TAILQ_EMPTY(list) && count_in_calls(server) < server->started - 1;
}

/* Returns whether this is the only thread that does not hang in a call. It then leaves such calls to Python. */
static int is_last(const struct server *server, int64_t now)
{
    return count_in_calls(server) >= server->started - 1 && now - server->called_at >= LOOK_NS;
}

/* Gives up the mutex for a call that can wait, during which the spare thread must watch. */
static void unlock_watched(struct server *server, int64_t now)
{
    int wakes_spare = !server->is_watched;

    server->is_watched = 1;
    server->called_at = now;
    unlock(server);
    if (wakes_spare)
        pthread_cond_broadcast(&server->changed);
}

static void give_up_transfer(struct server *server, struct slot *slot, int error)
{
    end_transfer(server, slot, -error);
    leave_to_python(server, slot);
}

/* Begins a batch of the ready transfers, and returns their number. */
static long submit(struct server *server)
{
    struct iocb *batch[BATCH_MAX];
    long count = 0;
    int64_t now = now_ns();

    while (server->replying && is_last(server, now) && !TAILQ_EMPTY(&server->ready))
        give_up_transfer(server, pop(&server->ready), EAGAIN); /* The locked page may wait for this file to be idle. */
    while (count < BATCH_MAX && can_begin(server, &server->ready)) {
        struct slot *slot = pop(&server->ready);
        if (slot->file && may_submit(server, slot, now))
            batch[count++] = &slot->control;
        else
            give_up_transfer(server, slot, EAGAIN);
    }
    if (!count)
        return 0;

    server->submitting++;
    unlock_watched(server, now);
    long taken = syscall(SYS_io_submit, server->ring, count, batch);
    int error = taken < 0 ? errno : EAGAIN;
    lock(server);
    server->submitting--;

    if (taken <= 0)
        give_up_transfer(server, &server->slots[batch[0]->aio_data], error);
    for (long index = count - 1; index >= MAX(taken, 1); index--)
        TAILQ_INSERT_HEAD(&server->ready, &server->slots[batch[index]->aio_data], in_list);
    return count;
}

static void count_success(struct server *server, struct slot *slot, int64_t now)
{
    struct file *file = slot->file;

    if (slot->opcode == READ) {
        file->usage.reads++;
        file->usage.read_bytes += slot->size;
    } else if (slot->opcode == WRITE) {
        file->usage.writes++;
        file->usage.write_bytes += slot->size;
        server->written += !slot->is_durable;
    } else {
        file->usage.flushes++;
        server->durable = MAX(server->durable, slot->covers);
    }
    if (slot->opcode != FSYNC)
        add_latency(&file->usage.latencies, now - slot->arrived);
    add_latency(&server->latencies, now - slot->sent);
    if (!file->is_used)
        TAILQ_INSERT_TAIL(&server->used_files, file, in_used);
    file->is_used = 1;
}

/* Takes all results from the kernel's ring. Each of them also wakes a worker, so Python may call this too. */
static void empty_ring(struct server *server)
{
    struct ring *ring = server->ring;
    unsigned head = ring->head, tail = __atomic_load_n(&ring->tail, __ATOMIC_ACQUIRE);

    for (; head != tail; head = (head + 1) % ring->count) {
        struct slot *slot = &server->slots[ring->events[head].data];
        struct slots *list = slot->opcode == READ ? &server->read : &server->ended;
        end_transfer(server, slot, ring->events[head].res);
        if (slot->result < 0)
            leave_to_python(server, slot);
        else if (slot->size <= SMALL)
            TAILQ_INSERT_HEAD(list, slot, in_list);
        else
            TAILQ_INSERT_TAIL(list, slot, in_list);
    }
    __atomic_store_n(&ring->head, head, __ATOMIC_RELEASE);
}

/* Returns whether the caller must answer a transfer that has ended. Otherwise Python gets it. */
static int accept_result(struct server *server, struct slot *slot, int64_t now)
{
    if (!slot->file || slot->result != slot->size || !may_reply(server, slot, now)) {
        leave_to_python(server, slot);
        return 0;
    }
    count_success(server, slot, now);
    leave_file(slot);
    return 1;
}

/* Answers the small reads that have ended, and a batch of the large ones. Returns whether it has answered any. It takes
 * one at a time, because each further one would keep its place in the kernel's queue while a reply waits. */
static int answer_reads(struct server *server, struct worker *worker)
{
    int has_answered = 0;
    int64_t now = now_ns();

    while (is_last(server, now) && !TAILQ_EMPTY(&server->read))
        leave_to_python(server, pop(&server->read));
    for (size_t bytes = 0; bytes < BATCH_BYTES && !server->is_ending && can_begin(server, &server->read);) {
        struct slot *slot = pop(&server->read);
        bytes += large_bytes(slot);
        if (!accept_result(server, slot, now))
            continue;
        admit_waiting(server, now);
        server->replying++;
        worker->replies_since = now;
        unlock_watched(server, now);
        write_reply(server->fuse, request_in(slot)->unique, READ, 0, slot->data, slot->size);
        now = now_ns();
        lock(server);
        free_slot(server, slot);
        worker->replies_since = 0;
        server->replying--;
        has_answered = 1;
    }
    return has_answered;
}

/* Does the same for the writes and flushes. */
static int confirm(struct server *server)
{
    struct slots succeeded = TAILQ_HEAD_INITIALIZER(succeeded);
    struct slot *slot;
    int64_t now = now_ns();

    for (size_t bytes = 0; bytes < BATCH_BYTES && (slot = pop(&server->ended));) {
        bytes += large_bytes(slot);
        if (accept_result(server, slot, now))
            TAILQ_INSERT_TAIL(&succeeded, slot, in_list);
    }
    admit_waiting(server, now);
    if (TAILQ_EMPTY(&succeeded))
        return 0;

    server->confirming++;
    unlock(server);
    TAILQ_FOREACH(slot, &succeeded, in_list)
        write_reply(server->fuse, request_in(slot)->unique, slot->opcode, 0, slot->data, slot->size);
    lock(server);
    while ((slot = pop(&succeeded)))
        free_slot(server, slot);
    server->confirming--;
    return 1;
}

/* --- threads ----------------------------------------------------------------------------------------------------- */

/* Polls or sleeps, by the rules of real/polling.py. A flush needs the processor for a thread of the kernel. */
static void wait_for_work(struct server *server, struct worker *worker, int64_t now)
{
    struct epoll_event events[2];
    int polls = server->may_poll && !server->flushing && now < worker->polls_until && now >= worker->rests_until;
    /* An event wakes only one thread, which may then hang in a call. So several threads also look by themselves. */
    int timeout_ms = server->working > 1 ? LOOK_NS / MILLISECOND : -1;

    server->sleeping++;
    unlock(server);
    if (polls)
        sched_yield();
    else
        epoll_wait(server->epoll, events, 2, timeout_ms);
    int64_t waited = now_ns() - now;
    if (polls && waited > DELAYED_NS)
        worker->rests_until = now + waited + MIN(REST * waited, REST_MAX_NS);
    lock(server);
    server->sleeping--;
    server->idle_at = server->turned_at = now + waited;
}

static void work(struct server *server, struct worker *worker)
{
    int has_more = receive(server);
    int is_active = submit(server) > 0;

    empty_ring(server); /* An error also voids an earlier flush of this batch. */
    is_active |= confirm(server);
    is_active |= answer_reads(server, worker);
    int64_t now = server->turned_at = now_ns();
    if (is_active) { /* It polls only if the last such wait was short, and if the disk could otherwise become idle. */
        worker->waited[worker->awaits_disk] = now - worker->active_at;
        worker->awaits_disk = server->on_disk > 0;
        int64_t short_ns = worker->awaits_disk ? POLL_NS / 2 : POLL_NS;
        int polls = worker->waited[worker->awaits_disk] < short_ns && server->on_disk < BATCH_MAX;
        worker->polls_until = polls ? now + POLL_NS : 0;
        worker->active_at = now;
    }
    int index = worker - server->workers;
    has_more |= can_begin(server, &server->ready) || can_begin(server, &server->read) || !TAILQ_EMPTY(&server->ended);
    if (index == server->working - 1 && count_in_calls(server) < index && now - server->changed_at > HELP_NS) {
        server->working--;
        server->changed_at = now;
        eventfd_write(server->wake, 1);
    } else if (!has_more && !server->is_ending) {
        wait_for_work(server, worker, now);
    }
}

static int start_thread(struct server *server);

/* The first thread that does not work joins the others if they all hang in the kernel, or have no idle moment. */
static void stand_by(struct server *server, struct worker *worker)
{
    int64_t now = now_ns();

    if (worker - server->workers > server->working) {
        pthread_cond_wait(&server->changed, &server->mutex);
        return;
    }
    int is_still = now - server->turned_at >= LOOK_NS, is_busy = !server->sleeping && now - server->idle_at >= LOOK_NS;
    if ((is_still && count_in_calls(server) == server->working) || (is_busy && server->working < server->parallel)) {
        server->working++;
        server->changed_at = server->idle_at = server->turned_at = now;
        if (server->started == server->working && server->started < THREADS_MAX)
            start_thread(server);
        pthread_cond_broadcast(&server->changed);
    } else if (server->sleeping && now - server->turned_at >= LOOK_NS / 2) {
        server->is_watched = 0;
        pthread_cond_wait(&server->changed, &server->mutex);
    } else {
        unlock(server);
        nanosleep(&(struct timespec){0, LOOK_NS}, NULL);
        lock(server);
    }
}

static void *run_thread(void *argument)
{
    struct worker *worker = argument;
    struct server *server = worker->server;

    pthread_setname_np(pthread_self(), "direct");
    lock(server);
    while (!server->is_ending) {
        if (worker - server->workers < server->working)
            work(server, worker);
        else
            stand_by(server, worker);
    }
    eventfd_write(server->wake, 1);
    unlock(server);
    return NULL;
}

/* Returns 0 or an errno. The thread gets no signals, because those are for Python. */
static int start_thread(struct server *server)
{
    struct worker *worker = &server->workers[server->started];
    pthread_attr_t attributes;
    sigset_t all, former;

    *worker = (struct worker){.server = server};
    sigfillset(&all);
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_SIZE);
    pthread_sigmask(SIG_SETMASK, &all, &former);
    int error = pthread_create(&worker->thread, &attributes, run_thread, worker);
    pthread_sigmask(SIG_SETMASK, &former, NULL);
    pthread_attr_destroy(&attributes);
    server->started += !error;
    return error;
}

/* This waits for a thread that hangs in a submission. Without `joins_all`, it leaves out those that answer a read, and
 * no thread may be started afterwards if there was one. Such a thread then only frees its slot. */
static void end_threads(struct server *server, int joins_all)
{
    int joined = 0;

    if (!server->started)
        return;
    server->is_ending = 1;
    pthread_cond_broadcast(&server->changed);
    eventfd_write(server->wake, 1);
    for (struct worker *worker = server->workers; worker < server->workers + server->started; worker++) {
        if (!worker->is_joined && (joins_all || !worker->replies_since)) {
            unlock(server);
            pthread_join(worker->thread, NULL);
            lock(server);
            worker->is_joined = 1;
        }
        joined += worker->is_joined;
    }
    if (joined < server->started)
        return;
    server->started = server->is_ending = server->is_watched = 0;
    server->working = 1;
}
