/* The C form of `Transfers` (transfers.py), which is its reference and has the description of each method.
 *
 * This file has the system calls of the direct loop, and none of its rules. It calls no Python code. It takes results
 * from the kernel's ring without a system call, and releases the interpreter's lock around every other call.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "kernel.h"

#define SLOTS_MAX 2048

struct slot {
    struct iocb control;
    uint64_t unique;
    uint32_t opcode, size, is_durable;
};

typedef struct {
    PyObject_HEAD
    Py_buffer memory, stamps;
    struct slot *slots;
    struct ring *ring; /* This is NULL after `close`. */
    Py_ssize_t count, room, page;
    int fuse, disk, wake;
} Transfers;

static char *data_of(Transfers *self, struct slot *slot)
{
    return (char *)self->memory.buf + (slot - self->slots) * self->room + self->page;
}

/* Returns the slot with this index, or NULL with an exception. */
static struct slot *slot_at(Transfers *self, PyObject *number)
{
    Py_ssize_t index = PyLong_AsSsize_t(number);

    if (self->ring && index >= 0 && index < self->count)
        return &self->slots[index];
    if (!PyErr_Occurred())
        PyErr_Format(PyExc_IndexError, "there is no slot %zd", index);
    return NULL;
}

static int has_two(Py_ssize_t count)
{
    if (count != 2)
        PyErr_SetString(PyExc_TypeError, "this method takes two arguments");
    return count == 2;
}

static int append_result(PyObject *results, long long index, long long result)
{
    PyObject *pair = Py_BuildValue("LL", index, result);
    int status = pair ? PyList_Append(results, pair) : -1;

    Py_XDECREF(pair);
    return status;
}

static PyObject *fields_of(Transfers *self, struct slot *slot, Py_ssize_t length)
{
    struct request *request = (struct request *)data_of(self, slot) - 1;
    size_t room = self->room - self->page;

    if ((size_t)length > sizeof *request + room || !is_transfer(request, length, room))
        return Py_BuildValue("niiiiO", length, 0, 0, 0, 0, Py_False);
    slot->unique = request->unique;
    slot->opcode = request->opcode;
    slot->size = slot->opcode == FSYNC ? 0 : request->size;
    slot->is_durable = is_durable(request);
    unsigned long long handle = request->handle, offset = slot->opcode == FSYNC ? 0 : request->offset;
    return Py_BuildValue("nIKKIN", length, slot->opcode, handle, offset, slot->size, PyBool_FromLong(slot->is_durable));
}

static PyObject *receive(Transfers *self, PyObject *index)
{
    struct slot *slot = slot_at(self, index);
    if (!slot)
        return NULL;
    if (slot - self->slots >= self->stamps.len / STAMP)
        return PyErr_Format(PyExc_IndexError, "this slot has no stamp");
    char *stamp = (char *)self->stamps.buf + (slot - self->slots) * STAMP;
    ssize_t length;

    Py_BEGIN_ALLOW_THREADS
    length = read_request(self->fuse, stamp, data_of(self, slot), self->room - self->page);
    Py_END_ALLOW_THREADS
    if (length < 0)
        return PyErr_SetFromErrno(PyExc_OSError);
    return length ? fields_of(self, slot, length) : Py_NewRef(Py_None);
}

static PyObject *examine(Transfers *self, PyObject *const *arguments, Py_ssize_t count)
{
    struct slot *slot = has_two(count) ? slot_at(self, arguments[0]) : NULL;
    Py_ssize_t length = slot ? PyLong_AsSsize_t(arguments[1]) : 0;

    return PyErr_Occurred() ? NULL : fields_of(self, slot, length);
}

static PyObject *prepare(Transfers *self, PyObject *const *arguments, Py_ssize_t count)
{
    struct slot *slot = has_two(count) ? slot_at(self, arguments[0]) : NULL;
    long long place = slot ? PyLong_AsLongLong(arguments[1]) : 0;
    if (PyErr_Occurred())
        return NULL;

    slot->control =
        describe(slot - self->slots, slot->opcode, self->disk, self->wake, data_of(self, slot), slot->size, place);
    Py_RETURN_NONE;
}

static PyObject *prepare_unit(Transfers *self, PyObject *const *arguments, Py_ssize_t count)
{
    if (count != 4)
        return PyErr_Format(PyExc_TypeError, "this method takes four arguments");
    struct slot *slot = slot_at(self, arguments[0]);
    Py_ssize_t size = slot ? PyLong_AsSsize_t(arguments[2]) : 0;
    if (PyErr_Occurred())
        return NULL;
    if (size < 0 || size > self->room - self->page)
        return PyErr_Format(PyExc_ValueError, "the transfer does not fit into the slot");

    PyObject *result = prepare(self, arguments, 2);
    if (result && slot->opcode != FSYNC) {
        slot->control.aio_lio_opcode = arguments[3] == Py_True ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD;
        slot->control.aio_nbytes = size;
    }
    return result;
}

static PyObject *submit(Transfers *self, PyObject *const *arguments, Py_ssize_t count)
{
    struct iocb *batch[SLOTS_MAX];

    if (!has_two(count))
        return NULL;
    if (!PyList_Check(arguments[0]) || PyList_GET_SIZE(arguments[0]) > self->count)
        return PyErr_Format(PyExc_TypeError, "the first argument must be a list of at most %zd slots", self->count);
    long size = PyList_GET_SIZE(arguments[0]);
    for (long at = 0; at < size; at++) {
        struct slot *slot = slot_at(self, PyList_GET_ITEM(arguments[0], at));
        if (!slot)
            return NULL;
        slot->control.aio_rw_flags = arguments[1] == Py_True || slot->opcode == FSYNC ? 0 : RWF_NOWAIT;
        slot->control.aio_rw_flags |= slot->is_durable ? RWF_DSYNC : 0;
        batch[at] = &slot->control;
    }

    struct ring *ring = self->ring;
    PyObject *refused = PyList_New(0);
    for (long at = 0, taken; refused && at < size; at += taken > 0 ? taken : 1) {
        Py_BEGIN_ALLOW_THREADS
        taken = syscall(SYS_io_submit, ring, size - at, batch + at);
        Py_END_ALLOW_THREADS
        if (taken <= 0 && append_result(refused, batch[at]->aio_data, taken ? -errno : -EAGAIN) != 0)
            Py_CLEAR(refused);
    }
    return refused;
}

static PyObject *collect(Transfers *self, PyObject *Py_UNUSED(nothing))
{
    struct ring *ring = self->ring;
    PyObject *results = PyList_New(0);
    if (!results || !ring)
        return results;

    unsigned head = ring->head, tail = __atomic_load_n(&ring->tail, __ATOMIC_ACQUIRE);
    for (; head != tail; head = (head + 1) % ring->count)
        if (append_result(results, ring->events[head].data, ring->events[head].res) != 0) {
            Py_DECREF(results);
            return NULL;
        }
    __atomic_store_n(&ring->head, head, __ATOMIC_RELEASE);
    return results;
}

static PyObject *reply(Transfers *self, PyObject *const *arguments, Py_ssize_t count)
{
    struct slot *slot = has_two(count) ? slot_at(self, arguments[0]) : NULL;
    long error = slot ? PyLong_AsLong(arguments[1]) : 0;
    if (PyErr_Occurred())
        return NULL;

    int is_sent;
    Py_BEGIN_ALLOW_THREADS
    is_sent = write_reply(self->fuse, slot->unique, slot->opcode, error, data_of(self, slot), slot->size);
    Py_END_ALLOW_THREADS
    return PyBool_FromLong(is_sent);
}

static PyObject *context(Transfers *self, PyObject *Py_UNUSED(nothing))
{
    return PyLong_FromVoidPtr(self->ring);
}

static void destroy_context(Transfers *self)
{
    struct ring *ring = self->ring;

    self->ring = NULL;
    if (ring) {
        Py_BEGIN_ALLOW_THREADS
        syscall(SYS_io_destroy, ring); /* This waits for the transfers under way. */
        Py_END_ALLOW_THREADS
    }
}

static PyObject *close_transfers(Transfers *self, PyObject *Py_UNUSED(nothing))
{
    destroy_context(self);
    Py_RETURN_NONE;
}

static void free_transfers(Transfers *self)
{
    destroy_context(self);
    PyBuffer_Release(&self->memory);
    PyBuffer_Release(&self->stamps);
    PyMem_Free(self->slots);
    Py_TYPE(self)->tp_free(self);
}

static int open_context(Transfers *self)
{
    self->page = sysconf(_SC_PAGESIZE);
    self->room = self->count > 0 && self->count <= SLOTS_MAX ? self->memory.len / self->count : 0;
    if (self->room <= self->page || (self->room | (uintptr_t)self->memory.buf) % self->page) {
        PyErr_SetString(PyExc_ValueError, "the memory does not have two or more whole pages for each slot");
        return -1;
    }
    if (!(self->slots = PyMem_Calloc(self->count, sizeof *self->slots))) {
        PyErr_NoMemory();
        return -1;
    }
    if ((self->ring = open_ring(self->stamps.len / STAMP)))
        return 0;
    PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

static PyObject *new_transfers(PyTypeObject *type, PyObject *arguments, PyObject *keywords)
{
    static char *names[] = {"memory", "slots", "fuse", "disk", "wake", "stamps", NULL};
    Transfers *self = (Transfers *)type->tp_alloc(type, 0);

    if (self && (!PyArg_ParseTupleAndKeywords(arguments, keywords, "w*niiiw*", names, &self->memory, &self->count,
                                              &self->fuse, &self->disk, &self->wake, &self->stamps) ||
                 open_context(self) != 0))
        Py_CLEAR(self);
    return (PyObject *)self;
}

#define METHOD(name, function, flags) {name, (PyCFunction)(void (*)(void))function, flags, NULL}

static PyMethodDef methods[] = {
    METHOD("receive", receive, METH_O),
    METHOD("examine", examine, METH_FASTCALL),
    METHOD("prepare", prepare, METH_FASTCALL),
    METHOD("prepare_unit", prepare_unit, METH_FASTCALL),
    METHOD("submit", submit, METH_FASTCALL),
    METHOD("collect", collect, METH_NOARGS),
    METHOD("reply", reply, METH_FASTCALL),
    METHOD("context", context, METH_NOARGS),
    METHOD("close", close_transfers, METH_NOARGS),
    {0},
};

static PyTypeObject transfers_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "corral.fuse.direct._transfers.Transfers",
    .tp_basicsize = sizeof(Transfers),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = new_transfers,
    .tp_dealloc = (destructor)free_transfers,
    .tp_methods = methods,
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "corral.fuse.direct._transfers", .m_size = -1};

PyMODINIT_FUNC PyInit__transfers(void)
{
    PyObject *module = PyModule_Create(&definition);

    if (module && PyModule_AddType(module, &transfers_type) != 0)
        Py_CLEAR(module);
    return module;
}
