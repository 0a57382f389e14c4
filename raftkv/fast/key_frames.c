/* Writes and loads the keys and deadlines of a snapshot. plain_key_frames.py documents the functions.
 *
 * Writing changes the reference count of no string or container, so a forked child does not copy their pages. */
#include "containers/packing.h"
#include "expiry_index.h"
#include "key_table.h"
#include "module.h"

enum {
    FRAME_KEYS = 2048, /* these two as in plain_key_frames.py */
    FRAME_BYTES = 256 * 1024,
    KEYS_HEAD_BYTES = 9,
    AHEAD = 8,
};

/* By ValueType.number. */
static PyTypeObject *const CLASSES[] = {&PyBytes_Type, &ListValueType, &HashValueType, &IndexedSetType, &ZSetType};
enum { STRING_KIND = 0, NATIVE_KINDS = sizeof CLASSES / sizeof *CLASSES };

/* ---------------------------------------------------------------- writing */
/* The columns in their stored order. NUMBERS are the lengths of the values, or the deadlines. */
enum { PREFIX, HEAD, SLOT_NUMBERS, SLOT_COUNTS, KINDS, KEY_LENGTHS, NUMBERS, KEYS, VALUES, COLUMNS };

typedef struct {
    PyObject_HEAD
    PyObject *prefix, *tables; /* the latter is NULL after an exception */
    PyObject *pack_other;      /* NULL for frames of deadlines */
    double large_bytes;
    KeyTable *table;
    int slot;
    uint32_t position;
    PyObject *large; /* the item that follows the current frame */
    Buffer columns[COLUMNS];
} Frames;

static inline PyObject *object_ahead(const KeyTable *table, size_t position)
{
    return position < table->used && table->rows[position].record ? record_object(table->rows[position].record) : NULL;
}

/* A record, its value and the value's elements are scattered over the heap, so each is prefetched before the next. */
static inline void prefetch_ahead(const KeyTable *table, size_t position, int steps)
{
    for (int step = 0; step < steps; step++)
        for (size_t last = position + (3 - step) * AHEAD, at = position ? last : 0; at <= last && at < table->used; at++) {
            PyObject *value = step ? object_ahead(table, at) : NULL;
            if (!step) {
                __builtin_prefetch(table->rows[at].record);
                __builtin_prefetch((void *)((uintptr_t)table->rows[at].record + 64));
            } else if (value && step == 1) {
                __builtin_prefetch(value);
            } else if (value && is_container(value)) {
                __builtin_prefetch(is_table(value) ? (void *)((Table *)value)->rows : (void *)((List *)value)->head);
            }
        }
}

/* Return NULL at the end, or on an exception. */
static const Record *next_record(Frames *self)
{
    for (;;) {
        PyObject *item, *table;
        while (self->table && self->position < self->table->used && (self->pack_other || self->table->expiring)) {
            const Record *record = self->table->rows[self->position].record;
            prefetch_ahead(self->table, self->position++, self->pack_other ? 3 : 1);
            if (record)
                return record;
        }
        Py_CLEAR(self->table);
        self->position = 0;
        if (!self->tables || !(item = PyIter_Next(self->tables)))
            return NULL;
        if (PyArg_Parse(item, "(iO!)", &self->slot, &KeyTableType, &table))
            self->table = (KeyTable *)Py_NewRef(table);
        Py_DECREF(item);
        if (!self->table)
            return NULL;
    }
}

static inline int append_key(Frames *self, Element name, uint64_t number)
{
    Buffer *columns = self->columns;
    return append(&columns[KEYS], name) && append_number(&columns[KEY_LENGTHS], name.size, 4) && append_number(&columns[NUMBERS], number, 8);
}

/* These two append a key and its value. They return its kind, or -1 for a large value or on an exception. */
static int append_other(Frames *self, const Record *record)
{
    PyObject *key = bytes_of_element(record_name(record));
    PyObject *item = pair_or_null(key, key ? bytes_of_element(record_value(record)) : NULL);
    PyObject *result = item ? PyObject_Call(self->pack_other, item, NULL) : NULL, *packed;
    unsigned char kind = 0;
    int done = result && result != Py_None && PyArg_ParseTuple(result, "bS", &kind, &packed) &&
               append(&self->columns[VALUES], element_of_bytes(packed)) && append_key(self, element_of_bytes(key), PyBytes_GET_SIZE(packed));
    if (result == Py_None)
        self->large = Py_NewRef(item);
    Py_XDECREF(item);
    Py_XDECREF(result);
    return done ? kind : -1;
}

static inline int append_record(Frames *self, const Record *record)
{
    Element value = record_value(record);
    Buffer *values = &self->columns[VALUES];
    Py_ssize_t start = values->size;
    int kind = STRING_KIND;
    if (is_string_value(value) && (double)value.size <= self->large_bytes)
        return append(values, value) && append_key(self, record_name(record), value.size) ? kind : -1;
    if (is_string_value(value) || !is_container(value.object) || (double)container_memory(value.object) > self->large_bytes)
        return append_other(self, record);
    while (!Py_IS_TYPE(value.object, CLASSES[kind]))
        kind++;
    return append_packed(values, value.object) && append_key(self, record_name(record), values->size - start) ? kind : -1;
}

static inline int is_full(const Frames *self, size_t count)
{
    return count == FRAME_KEYS || self->columns[KEYS].size + self->columns[VALUES].size >= FRAME_BYTES;
}

/* These two fill the columns. They return false if there is no key, or on an exception. */
static int fill_keys(Frames *self)
{
    Buffer *columns = self->columns;
    size_t count = 0, slots = 0, first = 0; /* the first key of the last slot */
    int kind, slot = 0, has_kinds = 0;
    char *slot_count = NULL;
    for (const Record *record; !is_full(self, count) && (record = next_record(self)) && (kind = append_record(self, record)) >= 0;) {
        if (!count || slot != self->slot) {
            if (!append_number(&columns[SLOT_NUMBERS], slot = self->slot, 2) || !(slot_count = extend(&columns[SLOT_COUNTS], 4)))
                return 0;
            first = count;
            slots++;
        }
        store_little(slot_count, ++count - first, 4);
        has_kinds |= kind != STRING_KIND;
        if (!append_number(&columns[KINDS], kind, 1))
            return 0;
    }
    if (!has_kinds)
        columns[KINDS].size = 0;
    return count && !PyErr_Occurred() && append_number(&columns[HEAD], slots, 4) && append_number(&columns[HEAD], count, 4) &&
           append_number(&columns[HEAD], has_kinds, 1);
}

static int fill_deadlines(Frames *self)
{
    size_t count = 0;
    for (const Record *record; !is_full(self, count) && (record = next_record(self)); count += record->expires)
        if (record->expires && !append_key(self, record_name(record), record_deadline(record)))
            return 0;
    return count && !PyErr_Occurred() && append_number(&self->columns[HEAD], count, 4);
}

static PyObject *Frames_next(Frames *self)
{
    PyObject *item;
    if (!self->large && (self->pack_other ? fill_keys : fill_deadlines)(self) && append(&self->columns[PREFIX], element_of_bytes(self->prefix)) &&
        (item = join_buffers(self->columns, COLUMNS)))
        return item;
    if (PyErr_Occurred()) { /* like a generator, it ends */
        Py_CLEAR(self->tables);
        Py_CLEAR(self->table);
        Py_CLEAR(self->large);
    }
    item = self->large;
    self->large = NULL;
    return item;
}

static void Frames_dealloc(Frames *self)
{
    Py_XDECREF(self->prefix);
    Py_XDECREF(self->tables);
    Py_XDECREF(self->pack_other);
    Py_XDECREF(self->table);
    Py_XDECREF(self->large);
    for (int i = 0; i < COLUMNS; i++)
        Py_XDECREF(self->columns[i].bytes);
    PyObject_Free(self);
}

PyTypeObject KeyFramesType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.KeyFrames",
    .tp_basicsize = sizeof(Frames),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)Frames_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)Frames_next,
};

static PyObject *new_frames(PyObject *args, const char *format)
{
    PyObject *prefix, *tables, *pack_other = NULL;
    double large_bytes = 0;
    Frames *self;
    if (!PyArg_ParseTuple(args, format, &prefix, &tables, &large_bytes, &pack_other) || !(self = (Frames *)PyType_GenericAlloc(&KeyFramesType, 0)))
        return NULL;
    self->prefix = Py_NewRef(prefix);
    self->pack_other = Py_XNewRef(pack_other);
    self->large_bytes = large_bytes;
    if (!(self->tables = PyObject_GetIter(tables)))
        Py_CLEAR(self);
    return (PyObject *)self;
}

PyObject *key_frames(PyObject *Py_UNUSED(module), PyObject *args) { return new_frames(args, "SOdO"); }

PyObject *deadline_frames(PyObject *Py_UNUSED(module), PyObject *args) { return new_frames(args, "SO"); }

/* ---------------------------------------------------------------- loading */
/* Return the table of a slot, ready to be changed, or NULL on an exception. */
static inline KeyTable *table_to_load(PyObject *tables, size_t slot)
{
    if (slot >= SLOTS)
        return (damaged("a slot does not exist"), NULL);
    if (!is_slot_list(tables) || !Py_IS_TYPE(PyList_GET_ITEM(tables, slot), &KeyTableType))
        return (KeyTable *)PyErr_Format(PyExc_TypeError, "a list with the KeyTable of each slot is needed");
    return own_table(tables, NULL, (int)slot);
}

static inline Key next_key(Column *keys)
{
    Element name = column_next(keys, 4);
    return key_of_arg(&(Arg){name.at, name.size});
}

static PyObject *read_value(int kind, Element packed, PyObject *unpackers)
{
    PyObject *number, *unpack, *bytes, *value;
    if (kind < NATIVE_KINDS)
        return read_packed(CLASSES[kind], packed);
    unpack = (number = PyLong_FromLong(kind)) ? PyObject_GetItem(unpackers, number) : NULL;
    bytes = unpack ? bytes_of_element(packed) : NULL;
    value = bytes ? PyObject_CallOneArg(unpack, bytes) : NULL;
    Py_XDECREF(number);
    Py_XDECREF(unpack);
    Py_XDECREF(bytes);
    return value;
}

/* Return whether the key is new, or -1 on an exception. */
static inline int load_key(PyObject *tables, size_t slot, Key key, int kind, Element packed, PyObject *unpackers)
{
    PyObject *object = kind == STRING_KIND ? NULL : read_value(kind, packed, unpackers);
    KeyTable *table = object || kind == STRING_KIND ? table_to_load(tables, slot) : NULL;
    KeyRow *row = table ? keys_find(table, &key) : NULL;
    int done = table && keys_put(table, row, &key, object ? value_of_object(object) : packed, row ? record_deadline(row->record) : 0);
    Py_XDECREF(object);
    return done ? !row : -1;
}

PyObject *load_keys(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *tables, *unpackers;
    Element rest = EMPTY_ELEMENT;
    Py_ssize_t start;
    Column keys, values;
    const char *head, *numbers, *counts, *kinds = NULL;
    uint64_t slots, count, listed = 0, added = 0;
    if (!PyArg_ParseTuple(args, "y#nOO", &rest.at, &rest.size, &start, &tables, &unpackers) || !take_bytes(&rest, start) ||
        !(head = take_bytes(&rest, KEYS_HEAD_BYTES)))
        return NULL;
    slots = load_little(head, 4);
    count = load_little(head + 4, 4);
    if (!(numbers = take_bytes(&rest, 2 * slots)) || !(counts = take_bytes(&rest, 4 * slots)) || (head[8] && !(kinds = take_bytes(&rest, count))) ||
        !(keys.lengths = take_bytes(&rest, 4 * count)) || !(values.lengths = take_bytes(&rest, 8 * count)) ||
        !take_contents(&rest, &keys, count, 4) || !take_contents(&rest, &values, count, 8))
        return NULL;
    for (size_t i = 0; i < slots; i++)
        listed += load_little(counts + 4 * i, 4);
    if (rest.size || listed != count)
        return (damaged("a table of keys has a wrong size"), NULL);
    for (size_t i = 0; i < slots; i++)
        for (size_t left = load_little(counts + 4 * i, 4); left; left--) {
            int kind = kinds ? (uint8_t)*kinds++ : STRING_KIND;
            int is_new = load_key(tables, load_little(numbers + 2 * i, 2), next_key(&keys), kind, column_next(&values, 8), unpackers);
            if (is_new < 0)
                return NULL;
            added += is_new;
        }
    return PyLong_FromUnsignedLongLong(added);
}

static inline int load_deadline(PyObject *tables, ExpiryIndex *index, Key key, long long at_ms)
{
    KeyTable *table = table_to_load(tables, key.slot);
    KeyRow *row = table ? keys_find(table, &key) : NULL;
    if (!row || row->record->expires || !at_ms)
        return table && damaged("an expiry time is zero, repeated or has no key");
    return keys_put(table, row, &key, record_value(row->record), at_ms) && expiry_add(index, at_ms, record_name(row->record));
}

PyObject *load_deadlines(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *tables;
    ExpiryIndex *index;
    Element rest = EMPTY_ELEMENT;
    Py_ssize_t start;
    Column keys;
    const char *head, *times;
    uint64_t count;
    if (!PyArg_ParseTuple(args, "y#nOO!", &rest.at, &rest.size, &start, &tables, &ExpiryIndexType, &index) || !take_bytes(&rest, start) ||
        !(head = take_bytes(&rest, 4)))
        return NULL;
    count = load_little(head, 4);
    if (!(keys.lengths = take_bytes(&rest, 4 * count)) || !(times = take_bytes(&rest, 8 * count)) || !take_contents(&rest, &keys, count, 4))
        return NULL;
    if (rest.size)
        return (damaged("a table of expiries has a wrong size"), NULL);
    for (size_t i = 0; i < count; i++)
        if (!load_deadline(tables, index, next_key(&keys), (long long)load_little(times + 8 * i, 8)))
            return NULL;
    Py_RETURN_NONE;
}
