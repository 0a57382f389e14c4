#include "cold.h"
#include "module.h"
#include <structmember.h>

/* ---------------------------------------------------------------- totals */
static PyObject *ColdTotals_take_freed(ColdTotals *self, PyObject *Py_UNUSED(none))
{
    PyObject *packed = PyBytes_FromStringAndSize((const char *)self->freed, self->freed_count * sizeof(uint64_t));
    if (packed) {
        PyMem_Free(self->freed);
        self->freed = NULL;
        self->freed_count = self->freed_room = 0;
    }
    return packed;
}

/* If memory runs out, the record stays on disk until the next restart. */
static void note_freed(ColdTotals *self, uint64_t record)
{
    if (self->freed_count == self->freed_room) {
        size_t room = Py_MAX(2 * self->freed_room, 64);
        uint64_t *grown = PyMem_Realloc(self->freed, room * sizeof(uint64_t));
        if (!grown)
            return;
        self->freed = grown;
        self->freed_room = room;
    }
    self->freed[self->freed_count++] = record;
}

static void ColdTotals_dealloc(ColdTotals *self)
{
    PyMem_Free(self->freed);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef COLD_TOTALS_METHODS[] = {
    {"take_freed", (PyCFunction)(void (*)(void))ColdTotals_take_freed, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef COLD_TOTALS_MEMBERS[] = {
    {"count", T_LONGLONG, offsetof(ColdTotals, count), READONLY, NULL},
    {"size", T_LONGLONG, offsetof(ColdTotals, size), READONLY, NULL},
    {"key_bytes", T_LONGLONG, offsetof(ColdTotals, key_bytes), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject ColdTotalsType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ColdTotals",
    .tp_basicsize = sizeof(ColdTotals),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_new = PyType_GenericNew,
    .tp_dealloc = (destructor)ColdTotals_dealloc,
    .tp_methods = COLD_TOTALS_METHODS,
    .tp_members = COLD_TOTALS_MEMBERS,
};

/* ---------------------------------------------------------------- stubs */
static void add_to_totals(const ColdValue *stub, int sign)
{
    stub->store->count += sign;
    stub->store->size += sign * (long long)stub->size;
    stub->store->key_bytes += sign * (long long)stub->key_grains * GRAIN;
}

static PyObject *ColdValue_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *store, *key;
    unsigned long long record, digest;
    unsigned char kind;
    unsigned int size, length;
    ColdValue *self;
    if (!PyArg_ParseTuple(args, "O!SKbIIK", &ColdTotalsType, &store, &key, &record, &kind, &size, &length, &digest) ||
        !(self = (ColdValue *)type->tp_alloc(type, 0)))
        return NULL;
    self->store = (ColdTotals *)Py_NewRef(store);
    self->digest = digest;
    self->record = record;
    self->kind = kind;
    self->key_grains = Py_MIN(key_memory(element_of_bytes(key), ANY_OBJECT) / GRAIN, UINT8_MAX);
    self->size = size;
    self->length = length;
    add_to_totals(self, 1);
    return (PyObject *)self;
}

static void ColdValue_dealloc(ColdValue *self)
{
    add_to_totals(self, -1);
    note_freed(self->store, self->record);
    Py_DECREF(self->store);
    Py_TYPE(self)->tp_free(self);
}

static Py_ssize_t ColdValue_length(ColdValue *self) { return self->length; }

static PyObject *ColdValue_record(ColdValue *self, void *Py_UNUSED(unused)) { return PyLong_FromLongLong(self->record); }

static PyObject *ColdValue_kind(ColdValue *self, void *Py_UNUSED(unused)) { return PyLong_FromLong(self->kind); }

static PyGetSetDef COLD_VALUE_BITFIELDS[] = {
    {"record", (getter)ColdValue_record, NULL, NULL, NULL},
    {"kind", (getter)ColdValue_kind, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyMemberDef COLD_VALUE_MEMBERS[] = {
    {"store", T_OBJECT, offsetof(ColdValue, store), READONLY, NULL},
    {"digest", T_ULONGLONG, offsetof(ColdValue, digest), READONLY, NULL},
    {"size", T_UINT, offsetof(ColdValue, size), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PySequenceMethods COLD_VALUE_LENGTH = {.sq_length = (lenfunc)ColdValue_length};

PyTypeObject ColdValueType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ColdValue",
    .tp_basicsize = sizeof(ColdValue),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = ColdValue_new,
    .tp_dealloc = (destructor)ColdValue_dealloc,
    .tp_getset = COLD_VALUE_BITFIELDS,
    .tp_members = COLD_VALUE_MEMBERS,
    .tp_as_sequence = &COLD_VALUE_LENGTH,
};

/* This changes no reference count, so a forked child can call it without copying the pages of the values. */
PyObject *holds_cold_values(PyObject *Py_UNUSED(module), PyObject *given)
{
    const KeyTable *table = (KeyTable *)given;
    if (!Py_IS_TYPE(given, &KeyTableType))
        return PyErr_Format(PyExc_TypeError, "a KeyTable is needed");
    for (uint32_t at = 0; at < table->used; at++)
        if (cold_value_of(table->rows[at].record))
            Py_RETURN_TRUE;
    Py_RETURN_FALSE;
}
