/* The direct threads (server.h) as an object of Python. `Threads` in table.py has the description of each method.
 *
 * No object of Python is made under the mutex, because that can begin a garbage collection, for which the threads would
 * wait. Python numbers the slots from `first` on, because the direct loop has the lower numbers.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "server.h"

#define SLOTS_MAX 1280
#define MAP_BYTES_MAX (64 << 20) /* Beyond these four million extents, the loop serves the rest. */

typedef unsigned long long Number;

typedef struct {
    PyObject_HEAD
    struct server server;
    Py_buffer memory, stamp, rows, lease;
    Py_ssize_t first;
    PyObject *calls; /* These are the system calls of the loop, which must stay open while the threads run. */
} Threads;

/* Tuples of numbers, which are collected under the mutex and become a list after it. */
struct tuples {
    int width, count;
    long long values[SLOTS_MAX][6];
};

static PyObject *list_of(const struct tuples *tuples)
{
    PyObject *list = PyList_New(tuples->count);

    for (int index = 0; list && index < tuples->count; index++) {
        const long long *at = tuples->values[index];
        PyObject *item = Py_BuildValue(tuples->width == 2 ? "LL" : "LLLLLL", at[0], at[1], at[2], at[3], at[4], at[5]);
        if (item)
            PyList_SET_ITEM(list, index, item);
        else
            Py_CLEAR(list);
    }
    return list;
}

static void begin_tuples(struct tuples *tuples, int width)
{
    tuples->width = width;
    tuples->count = 0;
}

static void add_tuple(struct tuples *tuples, const long long values[6])
{
    memcpy(tuples->values[tuples->count++], values, sizeof *tuples->values);
}

static long long index_of(Threads *self, const struct slot *slot)
{
    return self->first + (slot - self->server.slots);
}

/* --- the table --------------------------------------------------------------------------------------------------- */

static PyObject *allow(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    Number number, handle;
    unsigned rights;

    if (!PyArg_ParseTuple(arguments, "KKI", &number, &handle, &rights))
        return NULL;
    lock(server);
    struct file *file = find_file(server, number);
    if (!file && (file = calloc(1, sizeof *file))) {
        file->number = number;
        TAILQ_INIT(&file->under_way);
        TAILQ_INIT(&file->waiting);
        LIST_INSERT_HEAD(&server->chains[number % CHAINS], file, in_chain);
    }
    if (file) {
        file->rights = rights;
        if (!has_handle(file, handle) && file->handle_count < HANDLES_MAX)
            file->handles[file->handle_count++] = handle;
    }
    int is_busy = file && file->weight;
    unlock(server);
    return PyBool_FromLong(is_busy);
}

static void replace(struct server *server, struct file *file, uint64_t first, uint64_t end, const struct leaf *leaf)
{
    server->map_bytes -= file->map.bytes;
    replace_extents(&file->map, first, end, leaf);
    server->map_bytes += file->map.bytes;
}

static PyObject *publish(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    Py_buffer starts, places, sizes;
    Number number, first, end;
    int is_writable;

    if (!PyArg_ParseTuple(arguments, "KKKpy*y*y*", &number, &first, &end, &is_writable, &starts, &places, &sizes))
        return NULL;
    struct leaf leaf = {starts.buf, places.buf, sizes.buf, starts.len / sizeof(uint64_t), is_writable};
    int is_leaf = leaf.count <= LEAF_MAX && places.len == starts.len && sizes.len == starts.len;
    lock(server);
    struct file *file = find_file(server, number);
    if (is_leaf && file && server->map_bytes < MAP_BYTES_MAX)
        replace(server, file, first, end, &leaf);
    unlock(server);
    PyBuffer_Release(&starts);
    PyBuffer_Release(&places);
    PyBuffer_Release(&sizes);
    return is_leaf ? Py_NewRef(Py_None) : PyErr_Format(PyExc_ValueError, "these arrays are not those of a leaf");
}

static void recall(Threads *self, struct slot *slot, struct tuples *recalled)
{
    add_tuple(recalled, (long long[6]){index_of(self, slot), slot->length, slot->file->number, slot->sent,
                                       slot->clearance, slot->covers});
    leave_file(slot);
    if (!TAILQ_EMPTY(&self->server.turns))
        eventfd_write(self->server.wake, 1);
}

static PyObject *revoke_blocks(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    struct tuples recalled;
    Number number, first, end;

    if (!PyArg_ParseTuple(arguments, "KKK", &number, &first, &end))
        return NULL;
    begin_tuples(&recalled, 6);
    lock(server);
    struct file *file = find_file(server, number);
    if (file) {
        replace(server, file, first, end, &(struct leaf){0});
        for (struct slot *slot = TAILQ_FIRST(&file->under_way), *next; slot; slot = next) {
            next = TAILQ_NEXT(slot, in_file);
            if (slot->first < end && first < slot->end)
                recall(self, slot, &recalled);
        }
    }
    unlock(server);
    return list_of(&recalled);
}

/* Returns the map of the file, which the caller frees without the mutex. */
static struct map unlink_file(struct server *server, struct file *file)
{
    struct map map = file->map;

    if (file->is_written)
        TAILQ_REMOVE(&server->written_files, file, in_written);
    LIST_REMOVE(file, in_chain);
    server->map_bytes -= map.bytes;
    file->is_removed = 1;
    if (!file->is_used)
        free(file);
    return map;
}

static PyObject *remove_file(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    struct tuples recalled;
    struct map map = {0};
    Number number;

    if (!PyArg_ParseTuple(arguments, "K", &number))
        return NULL;
    begin_tuples(&recalled, 6);
    lock(server);
    struct file *file = find_file(server, number);
    int is_written = file && file->is_written;
    if (file) {
        while (!TAILQ_EMPTY(&file->waiting))
            queue_for_python(server, take_turn(server, file));
        while (!TAILQ_EMPTY(&file->under_way))
            recall(self, TAILQ_FIRST(&file->under_way), &recalled);
        map = unlink_file(server, file);
    }
    unlock(server);
    free_map(map);
    return Py_BuildValue("NN", list_of(&recalled), PyBool_FromLong(is_written));
}

static PyObject *permit(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    Number clearance, sector;
    long long writes_until;
    int can_flush;

    if (!PyArg_ParseTuple(arguments, "KLpK", &clearance, &writes_until, &can_flush, &sector))
        return NULL;
    lock(server);
    server->clearance = server->has_failure || !sector ? 0 : clearance;
    server->writes_until = writes_until;
    server->can_flush = can_flush;
    server->sector = sector;
    unlock(server);
    Py_RETURN_NONE;
}

static PyObject *errors_handled(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;

    lock(server);
    if (server->ring) /* Otherwise the loop's ring may be closed too. */
        server->handled = server->ring_of_loop->head;
    unlock(server);
    Py_RETURN_NONE;
}

/* --- what the threads leave to Python ---------------------------------------------------------------------------- */

static PyObject *take(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;

    lock(server);
    struct slot *slot = pop(&server->queued);
    int error = server->error, has_written = !TAILQ_EMPTY(&server->written_files);
    if (slot) {
        slot->is_lent = 1;
        server->queued_bytes -= slot->length;
    } else if (!error) {
        clear_bell(&server->requests);
    }
    unlock(server);
    if (slot)
        return Py_BuildValue("LIN", index_of(self, slot), slot->length, PyBool_FromLong(has_written));
    errno = error;
    return error ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_None);
}

static PyObject *give_back(Threads *self, PyObject *argument)
{
    struct server *server = &self->server;
    size_t index = PyLong_AsSize_t(argument) - self->first;

    if (PyErr_Occurred())
        return NULL;
    if (index >= server->count || !server->slots[index].is_lent)
        return PyErr_Format(PyExc_IndexError, "slot %S is not lent", argument);
    lock(server);
    server->slots[index].is_lent = 0;
    server->rows[server->count] = server->rows[index];
    free_slot(server, &server->slots[index]);
    unlock(server);
    Py_RETURN_NONE;
}

static PyObject *take_results(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;
    struct tuples recalled, results;

    begin_tuples(&recalled, 6);
    begin_tuples(&results, 2);
    lock(server);
    if (server->ring) /* The workers may all sleep in a submission. */
        empty_ring(server);
    for (struct slot *slot; (slot = pop(&server->results));) {
        if (slot->file)
            recall(self, slot, &recalled);
        slot->is_lent = 1;
        add_tuple(&results, (long long[6]){index_of(self, slot), slot->result});
    }
    server->has_failure = 0;
    clear_bell(&server->news);
    unlock(server);
    return Py_BuildValue("NN", list_of(&recalled), list_of(&results));
}

static PyObject *take_written(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;

    lock(server);
    struct file *file = TAILQ_FIRST(&server->written_files);
    Number number = file ? file->number : 0;
    if (file) {
        TAILQ_REMOVE(&server->written_files, file, in_written);
        file->is_written = 0;
        file->rights &= ~REPORTS_WRITE;
    }
    unlock(server);
    return PyLong_FromUnsignedLongLong(number);
}

/* --- figures ----------------------------------------------------------------------------------------------------- */

static PyObject *histogram_of(const struct latencies *latencies)
{
    struct tuples counts;

    begin_tuples(&counts, 2);
    for (int bucket = 0; bucket < BUCKETS; bucket++)
        if (latencies->counts[bucket])
            add_tuple(&counts, (long long[6]){bucket, latencies->counts[bucket]});
    return Py_BuildValue("NK", list_of(&counts), (Number)latencies->total);
}

/* Takes the usage of the first file in a list of used ones, and returns its number. */
static Number pop_usage(struct files *files, struct usage *usage)
{
    struct file *file = TAILQ_FIRST(files);
    Number number = file->number;

    TAILQ_REMOVE(files, file, in_used);
    *usage = file->usage;
    file->usage = (struct usage){0};
    file->is_used = 0;
    if (file->is_removed)
        free(file);
    return number;
}

static PyObject *take_usage(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;
    struct files files = TAILQ_HEAD_INITIALIZER(files);
    PyObject *list = PyList_New(0);

    lock(server);
    struct latencies disk = server->latencies;
    server->latencies = (struct latencies){0};
    TAILQ_CONCAT(&files, &server->used_files, in_used);
    while (!TAILQ_EMPTY(&files)) {
        struct usage usage;
        Number number = pop_usage(&files, &usage);
        unlock(server);
        if (list) {
            PyObject *item =
                Py_BuildValue("KKKKKKN", number, (Number)usage.reads, (Number)usage.read_bytes, (Number)usage.writes,
                              (Number)usage.write_bytes, (Number)usage.flushes, histogram_of(&usage.latencies));
            if (!item || PyList_Append(list, item) != 0)
                Py_CLEAR(list);
            Py_XDECREF(item);
        }
        lock(server);
    }
    unlock(server);
    return list ? Py_BuildValue("NN", list, histogram_of(&disk)) : NULL;
}

static PyObject *take_peaks(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;

    lock(server);
    Number used = server->used_peak, payload = server->payload_peak;
    server->used_peak = server->used;
    server->payload_peak = server->payload;
    unlock(server);
    return Py_BuildValue("KK", used, payload);
}

static PyObject *count_writes(Threads *self, PyObject *arguments)
{
    struct server *server = &self->server;
    Number written, durable;

    if (!PyArg_ParseTuple(arguments, "KK", &written, &durable))
        return NULL;
    lock(server);
    written = server->written += written;
    durable = server->durable = MAX(server->durable, durable);
    unlock(server);
    return Py_BuildValue("KK", written, durable);
}

static PyObject *oldest(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;
    long long sent[2] = {0, 0};

    lock(server);
    for (struct slot *slot = server->slots; server->used && slot < server->slots + server->count; slot++) {
        int writes = slot->opcode != READ;
        if (slot->file && (!sent[writes] || slot->sent < sent[writes]))
            sent[writes] = slot->sent;
    }
    unlock(server);
    return Py_BuildValue("LL", sent[0], sent[1]);
}

static PyObject *stalls(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;
    long long reply = 0;

    lock(server);
    for (struct worker *worker = server->workers; worker < server->workers + server->started; worker++)
        if (worker->replies_since && (!reply || worker->replies_since < reply))
            reply = worker->replies_since;
    long long turn = server->may_read && !server->sleeping ? MAX(server->turned_at, server->called_at) : 0;
    unlock(server);
    return Py_BuildValue("LL", reply, turn);
}

static PyObject *progress(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;

    lock(server);
    struct slot *slot = TAILQ_FIRST(&server->queued);
    Number begun = server->received + server->is_receiving, passed = slot ? slot->serial : server->received;
    unlock(server);
    return Py_BuildValue("KK", begun, passed);
}

/* --- life -------------------------------------------------------------------------------------------------------- */

static int watch(struct server *server, int fd)
{
    return epoll_ctl(server->epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = EPOLLIN | EPOLLET});
}

static PyObject *start(Threads *self, PyObject *Py_UNUSED(nothing))
{
    struct server *server = &self->server;
    int error = server->ring ? 0 : EBADF;

    lock(server);
    while (!error && server->started < 2)
        error = start_thread(server);
    if (!error && watch(server, server->fuse) != 0)
        error = errno;
    server->may_read |= !error;
    server->idle_at = server->turned_at = now_ns();
    unlock(server);
    errno = error;
    return error ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_None);
}

enum ending { STOPS, CLOSES, FREES };

/* Only FREES waits for the reply to a read, because the caller may have to serve a request first (FUSE-41). */
static void stop_server(struct server *server, enum ending ending)
{
    Py_BEGIN_ALLOW_THREADS
    lock(server);
    server->may_read = server->clearance = 0;
    epoll_ctl(server->epoll, EPOLL_CTL_DEL, server->fuse, NULL);
    while (server->is_receiving || server->confirming) {
        unlock(server);
        nanosleep(&(struct timespec){0, POLL_NS}, NULL);
        lock(server);
    }
    server->error = 0; /* Python gets it again when it reads the connection itself. */
    int is_idle = !server->on_disk && !server->replying && TAILQ_EMPTY(&server->ended) && TAILQ_EMPTY(&server->read);
    if (ending != STOPS || is_idle)
        end_threads(server, ending == FREES);
    if (ending != STOPS && server->ring) {
        syscall(SYS_io_destroy, server->ring); /* This waits for the transfers under way. */
        close(server->epoll);
        close(server->wake);
        server->ring = NULL;
        server->epoll = server->wake = server->requests.fd = server->news.fd = -1;
    }
    unlock(server);
    Py_END_ALLOW_THREADS
}

static PyObject *stop(Threads *self, PyObject *Py_UNUSED(nothing))
{
    stop_server(&self->server, STOPS);
    Py_RETURN_NONE;
}

static PyObject *close_threads(Threads *self, PyObject *Py_UNUSED(nothing))
{
    stop_server(&self->server, CLOSES);
    Py_RETURN_NONE;
}

static void free_threads(Threads *self)
{
    struct server *server = &self->server;

    stop_server(server, FREES);
    for (int chain = 0; chain < CHAINS; chain++)
        while (!LIST_EMPTY(&server->chains[chain]))
            free_map(unlink_file(server, LIST_FIRST(&server->chains[chain])));
    for (struct usage usage; !TAILQ_EMPTY(&server->used_files);)
        pop_usage(&server->used_files, &usage);
    free(server->slots);
    PyBuffer_Release(&self->memory);
    PyBuffer_Release(&self->stamp);
    PyBuffer_Release(&self->rows);
    PyBuffer_Release(&self->lease);
    Py_XDECREF(self->calls);
    Py_TYPE(self)->tp_free(self);
}

static void prepare_server(struct server *server)
{
    pthread_mutex_init(&server->mutex, NULL);
    pthread_cond_init(&server->changed, NULL);
    TAILQ_INIT(&server->large);
    TAILQ_INIT(&server->small);
    TAILQ_INIT(&server->queued);
    TAILQ_INIT(&server->ready);
    TAILQ_INIT(&server->ended);
    TAILQ_INIT(&server->read);
    TAILQ_INIT(&server->results);
    TAILQ_INIT(&server->turns);
    TAILQ_INIT(&server->used_files);
    TAILQ_INIT(&server->written_files);
    server->epoll = server->wake = -1;
    server->working = 1;
}

static int open_server(Threads *self, size_t large_count)
{
    struct server *server = &self->server;
    size_t page = sysconf(_SC_PAGESIZE), count = self->rows.len / sizeof *server->rows - 1;
    size_t room = count && count <= SLOTS_MAX ? self->memory.len / count : 0;

    if (room <= page || (room | (uintptr_t)self->memory.buf) % page || self->stamp.len != STAMP ||
        (self->lease.len && self->lease.len != sizeof *server->lease)) {
        PyErr_SetString(PyExc_ValueError, "the memory, the stamp, the rows or the lease have a wrong size");
        return -1;
    }
    if (!(server->slots = calloc(count, sizeof *server->slots)) || !(server->ring = open_ring(count)) ||
        (server->wake = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) < 0 ||
        (server->epoll = epoll_create1(EPOLL_CLOEXEC)) < 0 || watch(server, server->wake) != 0) {
        PyErr_SetFromErrno(PyExc_OSError);
        return -1;
    }
    server->count = count;
    server->large_count = large_count;
    server->room = room - page;
    server->stamp = self->stamp.buf;
    server->rows = self->rows.buf;
    server->lease = self->lease.len ? self->lease.buf : NULL;
    while (count--) {
        server->slots[count].data = (char *)self->memory.buf + count * room + page;
        server->slots[count].is_large = count < large_count;
        put_free(server, &server->slots[count]);
    }
    return 0;
}

static int watch_loop(Threads *self, PyObject *calls)
{
    PyObject *context = PyObject_CallMethod(calls, "context", NULL);

    self->calls = Py_NewRef(calls);
    self->server.ring_of_loop = context ? PyLong_AsVoidPtr(context) : NULL;
    Py_XDECREF(context);
    if (!self->server.ring_of_loop && !PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "the system calls of the loop are closed");
    return self->server.ring_of_loop ? 0 : -1;
}

static PyObject *new_threads(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    static char *names[] = {"memory", "first",    "large", "stamp",    "rows",  "lease", "mark", "fuse",
                            "disk",   "requests", "news",  "parallel", "polls", "calls", "reads", NULL};
    Threads *self = (Threads *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    struct server *server = &self->server;
    unsigned large, mark;
    Number reads = 0;
    PyObject *calls;

    prepare_server(server);
    if (!PyArg_ParseTupleAndKeywords(arguments, keywords, "w*nIw*w*y*IiiiiipO|K", names, &self->memory, &self->first,
                                     &large, &self->stamp, &self->rows, &self->lease, &mark, &server->fuse,
                                     &server->disk, &server->requests.fd, &server->news.fd, &server->parallel,
                                     &server->may_poll, &calls, &reads) ||
        watch_loop(self, calls) != 0 || open_server(self, large) != 0) {
        Py_DECREF(self);
        return NULL;
    }
    server->lease_mark = mark;
    server->ring_of_reads = (struct ring *)(uintptr_t)reads;
    return (PyObject *)self;
}

#define METHOD(name, function, flags) {name, (PyCFunction)(void (*)(void))function, flags, NULL}

static PyMethodDef methods[] = {
    METHOD("allow", allow, METH_VARARGS),
    METHOD("publish", publish, METH_VARARGS),
    METHOD("revoke", revoke_blocks, METH_VARARGS),
    METHOD("remove", remove_file, METH_VARARGS),
    METHOD("permit", permit, METH_VARARGS),
    METHOD("errors_handled", errors_handled, METH_NOARGS),
    METHOD("take", take, METH_NOARGS),
    METHOD("give_back", give_back, METH_O),
    METHOD("take_results", take_results, METH_NOARGS),
    METHOD("take_written", take_written, METH_NOARGS),
    METHOD("take_usage", take_usage, METH_NOARGS),
    METHOD("take_peaks", take_peaks, METH_NOARGS),
    METHOD("count_writes", count_writes, METH_VARARGS),
    METHOD("oldest", oldest, METH_NOARGS),
    METHOD("stalls", stalls, METH_NOARGS),
    METHOD("progress", progress, METH_NOARGS),
    METHOD("start", start, METH_NOARGS),
    METHOD("stop", stop, METH_NOARGS),
    METHOD("close", close_threads, METH_NOARGS),
    {0},
};

static PyTypeObject threads_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "corral.fuse.direct._threads.Threads",
    .tp_basicsize = sizeof(Threads),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = new_threads,
    .tp_dealloc = (destructor)free_threads,
    .tp_methods = methods,
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "corral.fuse.direct._threads", .m_size = -1};

PyMODINIT_FUNC PyInit__threads(void)
{
    PyObject *module = PyModule_Create(&definition);

    if (module && PyModule_AddType(module, &threads_type) != 0)
        Py_CLEAR(module);
    return module;
}
