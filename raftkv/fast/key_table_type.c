/* The Python interface of key_table.h, and the functions of raftkv.fast that take a table. */
#include "containers/containers.h"
#include "key_order.h"
#include "ledger.h"
#include "module.h"
#include <structmember.h>

static inline int read_key(PyObject *given, Key *key)
{
    if (!PyBytes_Check(given)) {
        PyErr_Format(PyExc_TypeError, "a key must be bytes, not %s", Py_TYPE(given)->tp_name);
        return 0;
    }
    *key = key_without_slot(given);
    return 1;
}

enum { COPY_BYTES_MAX = 16 * 1024 * 1024 }; /* as in plain_key_table.py */

/* Return a copy of a key or value, and take its size from `room`. Return the original if it does not fit, or if reading
 * it changes only its own reference count. */
static PyObject *detached(PyObject *value, size_t *room)
{
    const Table *table = is_table(value) ? (Table *)value : NULL;
    size_t size = PyBytes_CheckExact(value) ? (size_t)PyBytes_GET_SIZE(value) : is_container(value) ? container_memory(value) : SIZE_MAX;
    if (size > *room || (table && table->is_indexed && !table->had_references))
        return Py_NewRef(value);
    *room -= size;
    if (PyBytes_CheckExact(value))
        return PyBytes_FromStringAndSize(PyBytes_AS_STRING(value), size);
    return table ? copy_table(table, 1) : copy_list((List *)value, 1);
}

static inline PyObject *deadline_or_none(long long at_ms) { return at_ms ? PyLong_FromLongLong(at_ms) : Py_NewRef(Py_None); }

static PyObject *record_item(const Record *record)
{
    PyObject *name = bytes_of_element(record_name(record));
    return pair_or_null(name, name ? bytes_of_element(record_value(record)) : NULL);
}

/* Likewise. Return false on an exception. */
static int put_new_item(PyObject *dict, PyObject *key, PyObject *value)
{
    int failed = !key || !value || PyDict_SetItem(dict, key, value);
    Py_XDECREF(key);
    Py_XDECREF(value);
    return !failed;
}

/* ---------------------------------------------------------------- iteration */
/* The records of a slot are scattered over the heap, so every walk prefetches those ahead of it. */
enum { AHEAD = 16 };

static inline void prefetch_rows(const KeyTable *table, long long start, long long stop)
{
    for (long long at = Py_MAX(start, 0); at < stop && at < table->used; at++)
        __builtin_prefetch(table->rows[at].record);
}

/* Return the record, or NULL for a hole, at one position of a walk that begins at 0. */
static inline Record *walk_to(const KeyTable *table, uint32_t position)
{
    prefetch_rows(table, position ? position + AHEAD : 0, position + AHEAD + 1LL);
    return table->rows[position].record;
}

typedef enum { KEY_NAMES, KEY_VALUES, KEY_ITEMS } KeyPart;

typedef struct {
    PyObject_HEAD
    KeyTable *table;
    uint32_t position, count;
    KeyPart part;
} KeyIterator;

static PyObject *KeyIterator_next(KeyIterator *self)
{
    const KeyTable *table = self->table;
    if (table->count != self->count)
        return PyErr_Format(PyExc_RuntimeError, "the table changed size during iteration");
    while (self->position < table->used) {
        const Record *record = walk_to(table, self->position++);
        if (record && self->part == KEY_ITEMS)
            return record_item(record);
        if (record)
            return bytes_of_element(self->part == KEY_NAMES ? record_name(record) : record_value(record));
    }
    return NULL;
}

static void KeyIterator_dealloc(KeyIterator *self)
{
    Py_DECREF(self->table);
    PyObject_Free(self);
}

PyTypeObject KeyIteratorType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.KeyIterator",
    .tp_basicsize = sizeof(KeyIterator),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)KeyIterator_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)KeyIterator_next,
};

static PyObject *iterate_keys(KeyTable *table, KeyPart part)
{
    KeyIterator *self = PyObject_New(KeyIterator, &KeyIteratorType);
    if (self) {
        self->table = (KeyTable *)Py_NewRef(table);
        self->position = 0;
        self->count = table->count;
        self->part = part;
    }
    return (PyObject *)self;
}

static PyObject *KeyTable_iter(KeyTable *self) { return iterate_keys(self, KEY_NAMES); }

static PyObject *KeyTable_values(KeyTable *self, PyObject *Py_UNUSED(none)) { return iterate_keys(self, KEY_VALUES); }

static PyObject *KeyTable_items(KeyTable *self, PyObject *Py_UNUSED(none)) { return iterate_keys(self, KEY_ITEMS); }

/* ---------------------------------------------------------------- lookup */
static Py_ssize_t KeyTable_length(KeyTable *self) { return self->count; }

static int KeyTable_contains(KeyTable *self, PyObject *given)
{
    Key key;
    return read_key(given, &key) ? keys_find(self, &key) != NULL : -1;
}

static PyObject *KeyTable_get(KeyTable *self, PyObject *given)
{
    Key key;
    const Record *record;
    if (!read_key(given, &key))
        return NULL;
    record = keys_record(self, &key);
    return record ? bytes_of_element(record_value(record)) : Py_NewRef(Py_None);
}

static PyObject *KeyTable_deadline(KeyTable *self, PyObject *given)
{
    Key key;
    const Record *record;
    if (!read_key(given, &key))
        return NULL;
    record = self->expiring ? keys_record(self, &key) : NULL;
    return deadline_or_none(record ? record_deadline(record) : 0);
}

static PyObject *KeyTable_deadlines(KeyTable *self, PyObject *Py_UNUSED(none))
{
    PyObject *found = PyDict_New();
    for (uint32_t at = 0; found && self->expiring && at < self->used; at++) {
        const Record *record = walk_to(self, at);
        PyObject *name;
        if (!record || !record->expires)
            continue;
        name = bytes_of_element(record_name(record));
        if (!put_new_item(found, name, name ? PyLong_FromLongLong(record_deadline(record)) : NULL))
            Py_CLEAR(found);
    }
    return found;
}

static PyObject *KeyTable_names_by_crc(KeyTable *self, PyObject *args)
{
    unsigned long long low, high;
    return PyArg_ParseTuple(args, "KK", &low, &high) ? keys_by_crc(self, low, high) : NULL;
}

static int read_table(PyObject *given)
{
    if (!Py_IS_TYPE(given, &KeyTableType))
        PyErr_SetString(PyExc_TypeError, "a KeyTable is needed");
    return Py_IS_TYPE(given, &KeyTableType);
}

static PyObject *KeyTable_shares(KeyTable *self, PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    const Record *mine, *theirs;
    if (!has_arguments(nargs, 2, 2) || !read_table(args[0]) || !read_key(args[1], &key))
        return NULL;
    mine = keys_record(self, &key);
    theirs = mine ? keys_record((KeyTable *)args[0], &key) : NULL;
    return PyBool_FromLong(theirs && (mine == theirs || (record_object(mine) && record_object(mine) == record_object(theirs))));
}

/* ---------------------------------------------------------------- change */
static PyObject *KeyTable_put(KeyTable *self, PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    KeyRow *row;
    if (!has_arguments(nargs, 2, 2) || !read_key(args[0], &key))
        return NULL;
    row = keys_find(self, &key);
    if (!keys_put(self, row, &key, value_of_object(args[1]), row ? record_deadline(row->record) : 0))
        return NULL;
    return PyBool_FromLong(!row);
}

/* Return the row of a key that must exist, or NULL on an exception. */
static KeyRow *existing_row(const KeyTable *table, PyObject *given, Key *key)
{
    KeyRow *row = read_key(given, key) ? keys_find(table, key) : NULL;
    if (!row && !PyErr_Occurred())
        PyErr_SetObject(PyExc_KeyError, given);
    return row;
}

static PyObject *KeyTable_put_shared(KeyTable *self, PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    KeyRow *row = has_arguments(nargs, 2, 2) && read_table(args[0]) ? existing_row((KeyTable *)args[0], args[1], &key) : NULL;
    Record *record = row ? record_share(row->record) : NULL;
    return record && keys_adopt(self, keys_find(self, &key), key.hash, record) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *KeyTable_set_deadline(KeyTable *self, PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    KeyRow *row;
    long long before, at_ms;
    if (!has_arguments(nargs, 2, 2))
        return NULL;
    at_ms = args[1] == Py_None ? 0 : PyLong_AsLongLong(args[1]);
    if (PyErr_Occurred() || !(row = existing_row(self, args[0], &key)))
        return NULL;
    before = record_deadline(row->record);
    return at_ms == before || keys_put(self, row, &key, record_value(row->record), at_ms) ? deadline_or_none(before) : NULL;
}

static PyObject *KeyTable_pop(KeyTable *self, PyObject *given)
{
    Key key;
    KeyRow *row = existing_row(self, given, &key);
    PyObject *value = row ? bytes_of_element(record_value(row->record)) : NULL;
    if (value)
        keys_remove(self, row);
    return value;
}

static PyObject *KeyTable_copy(KeyTable *self, PyObject *Py_UNUSED(none)) { return (PyObject *)keys_copy(self); }

/* The remaining rows stay where they are, so that the time depends only on the keys removed. */
static PyObject *KeyTable_release(KeyTable *self, PyObject *given)
{
    Py_ssize_t limit = PyLong_AsSsize_t(given), released = 0;
    if (PyErr_Occurred())
        return NULL;
    while (released < limit && self->count) {
        KeyRow *row = &self->rows[--self->used];
        Record *record = row->record;
        prefetch_rows(self, (long long)self->used - AHEAD, released ? self->used + 1LL - AHEAD : self->used);
        if (!record)
            continue;
        row->record = NULL;
        self->count--;
        self->expiring -= record->expires;
        self->is_frozen = 1; /* buckets now point beyond the used rows, so no row may be added */
        released++;
        record_release(record);
    }
    return PyLong_FromSsize_t(released);
}

/* ---------------------------------------------------------------- positions */
static PyObject *KeyTable_hold_positions(KeyTable *self, PyObject *Py_UNUSED(none))
{
    keys_hold(self);
    Py_RETURN_NONE;
}

static PyObject *KeyTable_release_positions(KeyTable *self, PyObject *Py_UNUSED(none))
{
    if (!self->holds)
        return PyErr_Format(PyExc_ValueError, "the positions are not held");
    keys_release(self);
    Py_RETURN_NONE;
}

static PyObject *KeyTable_position(KeyTable *self, PyObject *given)
{
    Key key;
    const KeyRow *row = existing_row(self, given, &key);
    return row ? PyLong_FromUnsignedLong(keys_position(self, row)) : NULL;
}

static PyObject *KeyTable_put_at(KeyTable *self, PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    Py_ssize_t position;
    long long at_ms;
    if (!has_arguments(nargs, 4, 4) || !read_key(args[1], &key) || ((position = PyLong_AsSsize_t(args[0])) == -1 && PyErr_Occurred()))
        return NULL;
    at_ms = args[3] == Py_None ? 0 : PyLong_AsLongLong(args[3]);
    return !PyErr_Occurred() && keys_put_at(self, position, &key, value_of_object(args[2]), at_ms) ? Py_NewRef(Py_None) : NULL;
}

/* ---------------------------------------------------------------- strings */
static int read_part(PyObject *part, Py_ssize_t size, Py_ssize_t *offset, Element *bytes)
{
    if (!PyTuple_CheckExact(part) || PyTuple_GET_SIZE(part) != 2 || !PyLong_CheckExact(PyTuple_GET_ITEM(part, 0)) ||
        !PyBytes_Check(PyTuple_GET_ITEM(part, 1))) {
        PyErr_SetString(PyExc_TypeError, "a part is an offset and bytes");
        return 0;
    }
    *offset = PyLong_AsSsize_t(PyTuple_GET_ITEM(part, 0));
    *bytes = element_of_bytes(PyTuple_GET_ITEM(part, 1));
    if (!PyErr_Occurred() && (*offset < 0 || *offset > size || bytes->size > size - *offset))
        PyErr_SetString(PyExc_ValueError, "a part does not fit");
    return !PyErr_Occurred();
}

static PyObject *KeyTable_patch(KeyTable *self, PyObject *args)
{
    PyObject *name, *parts, *string;
    Py_ssize_t size, offset;
    Element bytes;
    KeyRow *row;
    Key key;
    if (!PyArg_ParseTuple(args, "OnO!", &name, &size, &PyList_Type, &parts) || !(row = existing_row(self, name, &key)))
        return NULL;
    if (!is_string_value(record_value(row->record)))
        return PyErr_Format(PyExc_TypeError, "there is no string at this key");
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(parts); i++)
        if (!read_part(PyList_GET_ITEM(parts, i), size, &offset, &bytes))
            return NULL;
    if (!(string = writable_string(row->record, size)))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(parts) && read_part(PyList_GET_ITEM(parts, i), size, &offset, &bytes); i++)
        memcpy(PyBytes_AS_STRING(string) + offset, bytes.at, bytes.size);
    size = PyBytes_GET_SIZE(string);
    return commit_string(self, row, &key, string) ? PyLong_FromSsize_t(size) : NULL;
}

/* ---------------------------------------------------------------- forked children */
static PyObject *detached_element(Element element, size_t *room)
{
    return element.object ? detached(element.object, room) : bytes_of_element(element);
}

static PyObject *KeyTable_detach(KeyTable *self, PyObject *Py_UNUSED(none))
{
    PyObject *copy = PyDict_New();
    size_t room = COPY_BYTES_MAX;
    for (uint32_t at = 0; copy && at < self->used; at++) {
        const Record *record = walk_to(self, at);
        PyObject *name = record ? detached_element(record_name(record), &room) : NULL;
        if (record && !put_new_item(copy, name, name ? detached_element(record_value(record), &room) : NULL))
            Py_CLEAR(copy);
    }
    return copy;
}

/* ---------------------------------------------------------------- the type */
static PyObject *KeyTable_sizeof(KeyTable *self, PyObject *Py_UNUSED(none)) { return PyLong_FromSize_t(sizeof *self + keys_bytes(self)); }

static PyObject *KeyTable_new(PyTypeObject *Py_UNUSED(type), PyObject *args, PyObject *named)
{
    static char *keywords[] = {"frozen", NULL};
    int frozen = 0;
    KeyTable *self = PyArg_ParseTupleAndKeywords(args, named, "|$p", keywords, &frozen) ? keys_new() : NULL;
    if (self)
        self->is_frozen = frozen;
    return (PyObject *)self;
}

/* A shared record has one reference for all its tables, so none of them may report it. */
static int KeyTable_traverse(KeyTable *self, visitproc visit, void *arg)
{
    for (uint32_t at = 0; at < self->used; at++) {
        const Record *record = walk_to(self, at);
        if (record && record->holders == 1)
            Py_VISIT(record_object(record));
    }
    return 0;
}

static int KeyTable_clear(KeyTable *self)
{
    const KeyTable old = *self;
    forget_key_order(self);
    self->rows = NULL;
    self->count = self->used = self->capacity = self->expiring = 0;
    for (uint32_t at = 0; at < old.used; at++)
        if (walk_to(&old, at))
            record_release(old.rows[at].record);
    data_free(old.rows);
    return 0;
}

static void KeyTable_dealloc(KeyTable *self)
{
    PyObject_GC_UnTrack(self);
    (void)KeyTable_clear(self);
    PyObject_GC_Del(self);
}

#define KEY_TABLE_METHOD(name, flags) {#name, (PyCFunction)(void (*)(void))KeyTable_##name, flags, NULL}

static PyMethodDef KEY_TABLE_METHODS[] = {
    KEY_TABLE_METHOD(get, METH_O),
    KEY_TABLE_METHOD(deadline, METH_O),
    KEY_TABLE_METHOD(names_by_crc, METH_VARARGS),
    KEY_TABLE_METHOD(values, METH_NOARGS),
    KEY_TABLE_METHOD(items, METH_NOARGS),
    KEY_TABLE_METHOD(deadlines, METH_NOARGS),
    KEY_TABLE_METHOD(detach, METH_NOARGS),
    KEY_TABLE_METHOD(shares, METH_FASTCALL),
    KEY_TABLE_METHOD(copy, METH_NOARGS),
    KEY_TABLE_METHOD(put, METH_FASTCALL),
    KEY_TABLE_METHOD(put_shared, METH_FASTCALL),
    KEY_TABLE_METHOD(set_deadline, METH_FASTCALL),
    KEY_TABLE_METHOD(patch, METH_VARARGS),
    KEY_TABLE_METHOD(pop, METH_O),
    KEY_TABLE_METHOD(release, METH_O),
    KEY_TABLE_METHOD(hold_positions, METH_NOARGS),
    KEY_TABLE_METHOD(release_positions, METH_NOARGS),
    KEY_TABLE_METHOD(position, METH_O),
    KEY_TABLE_METHOD(put_at, METH_FASTCALL),
    {"__sizeof__", (PyCFunction)KeyTable_sizeof, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef KEY_TABLE_MEMBERS[] = {
    {"expiring", T_UINT, offsetof(KeyTable, expiring), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PySequenceMethods KEY_TABLE_SEQUENCE = {.sq_length = (lenfunc)KeyTable_length, .sq_contains = (objobjproc)KeyTable_contains};

PyTypeObject KeyTableType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.KeyTable",
    .tp_basicsize = sizeof(KeyTable),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_traverse = (traverseproc)KeyTable_traverse,
    .tp_clear = (inquiry)KeyTable_clear,
    .tp_new = KeyTable_new,
    .tp_dealloc = (destructor)KeyTable_dealloc,
    .tp_iter = (getiterfunc)KeyTable_iter,
    .tp_methods = KEY_TABLE_METHODS,
    .tp_members = KEY_TABLE_MEMBERS,
    .tp_as_sequence = &KEY_TABLE_SEQUENCE,
};

/* ---------------------------------------------------------------- functions */
PyObject *key_slot(PyObject *Py_UNUSED(module), PyObject *key)
{
    if (!PyBytes_Check(key))
        return PyErr_Format(PyExc_TypeError, "a key must be bytes, not %s", Py_TYPE(key)->tp_name);
    return PyLong_FromLong(slot_of(&(Arg){PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key)}));
}

PyObject *weigh_key(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Key key;
    if (!has_arguments(nargs, 3, 3) || !read_key(args[0], &key))
        return NULL;
    return PyLong_FromLongLong((args[2] == Py_True ? accounted_bytes : key_memory)(key.name, value_of_object(args[1])));
}
