#include "key_table.h"
#include "key_order.h"

/* ---------------------------------------------------------------- hashing */
static uint16_t crc16_table[256]; /* CRC16/XMODEM, as in Redis Cluster */
static Py_hash_t (*keyed_hash)(const void *, Py_ssize_t);

void hashing_init(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint16_t crc = (uint16_t)(byte << 8);
        for (int bit = 0; bit < 8; bit++)
            crc = (uint16_t)(crc & 0x8000 ? (crc << 1) ^ 0x1021 : crc << 1);
        crc16_table[byte] = crc;
    }
    keyed_hash = PyHash_GetFuncDef()->hash;
}

inline int slot_of(const Arg *key)
{
    const char *at = key->at, *end = at + key->size, *open = memchr(at, '{', key->size);
    uint16_t crc = 0;
    if (open) {
        const char *close = memchr(open + 1, '}', end - open - 1);
        if (close && close > open + 1) {
            at = open + 1;
            end = close;
        }
    }
    while (at < end)
        crc = (uint16_t)(crc << 8) ^ crc16_table[(crc >> 8) ^ (uint8_t)*at++];
    return crc & (SLOTS - 1);
}

_Static_assert(Py_HASH_CUTOFF == 0, "name_hash() must equal the hash that bytes objects cache");

static inline uint32_t name_hash(const char *at, Py_ssize_t size)
{
    Py_hash_t hash = size ? keyed_hash(at, size) : 0;
    return (uint32_t)(hash == -1 ? -2 : hash);
}

inline Key key_of_arg(const Arg *word)
{
    return (Key){element_of_arg(word), name_hash(word->at, word->size), slot_of(word)};
}

/* ---------------------------------------------------------------- records */
inline long long key_memory(Element name, Element value)
{
    size_t size = allocated_bytes(sizeof(Record) + size_once_encoded(name.size) + size_once_encoded(value.size));
    if (name.size > INLINE_MAX)
        size += sized_string_bytes(name.size);
    if (value.size > INLINE_MAX && is_string_value(value))
        size += sized_string_bytes(value.size);
    return (long long)size;
}

static Record *record_new(Element name, Element value, long long at_ms)
{
    size_t start = at_ms ? sizeof at_ms : 0, named = size_once_encoded(name.size);
    Record *record = data_malloc(sizeof(Record) + start + named + size_once_encoded(value.size));
    if (!record)
        return (Record *)PyErr_NoMemory();
    record->holders = 1;
    record->expires = at_ms != 0;
    if (at_ms)
        memcpy(record->bytes, &at_ms, sizeof at_ms);
    if (encode_element(record->bytes + start, name)) {
        if (encode_element(record->bytes + start + named, value))
            return record;
        release_elements(record->bytes + start, named);
    }
    data_free(record);
    return NULL;
}

inline void record_release(Record *record)
{
    const uint8_t *name = encoded_name(record);
    PyObject *long_name, *value;
    if (--record->holders)
        return;
    long_name = *name == REFERENCE ? reference_at(name) : NULL;
    value = record_object(record);
    data_free(record);
    Py_XDECREF(long_name);
    Py_XDECREF(value);
}

inline Record *record_share(Record *record)
{
    if (record->holders == HOLDERS_MAX)
        return record_new(record_name(record), record_value(record), record_deadline(record));
    record->holders++;
    return record;
}

/* ---------------------------------------------------------------- the index */
static inline void *keys_bucket(const KeyTable *table, uint32_t number)
{
    return (char *)(table->rows + table->capacity) + (number & table->mask) * bucket_bytes(table->capacity);
}

/* Return the row to which a bucket points, or NULL if the bucket is free. */
static inline KeyRow *bucket_row(const KeyTable *table, uint32_t number)
{
    const void *bucket = keys_bucket(table, number);
    size_t bytes = bucket_bytes(table->capacity);
    uint32_t position = bytes == 1 ? *(const uint8_t *)bucket : bytes == 2 ? *(const uint16_t *)bucket : *(const uint32_t *)bucket;
    return position ? &table->rows[position - 1] : NULL;
}

static inline void set_bucket(KeyTable *table, uint32_t number, uint32_t position)
{
    if (bucket_bytes(table->capacity) == 1)
        *(uint8_t *)keys_bucket(table, number) = (uint8_t)(position + 1);
    else if (bucket_bytes(table->capacity) == 2)
        *(uint16_t *)keys_bucket(table, number) = (uint16_t)(position + 1);
    else
        *(uint32_t *)keys_bucket(table, number) = position + 1;
}

/* Append a row to a table with room for it. It reuses the bucket of a hole, so that a key which is set and deleted
 * again and again does not lengthen its probe. */
static inline void append_row(KeyTable *table, KeyRow row)
{
    uint32_t number = row.hash;
    for (const KeyRow *other; (other = bucket_row(table, number)) && other->record;)
        number++;
    table->rows[table->used] = row;
    set_bucket(table, number, table->used++);
}

/* Drop the holes unless positions are held, and leave room for a quarter more rows. Return false, changing nothing, if
 * memory runs out. */
static int keys_rebuild(KeyTable *table)
{
    uint32_t kept = table->holds ? table->used : table->count;
    KeyTable built = {.capacity = kept + kept / 4 + 2, .mask = 3};
    if (kept > KEY_ROWS_MAX)
        return 0;
    while (built.mask < built.capacity + built.capacity / 2)
        built.mask = 2 * built.mask + 1;
    if (!(built.rows = data_malloc(keys_bytes(&built))))
        return 0;
    memset(keys_bucket(&built, 0), 0, keys_bytes(&built) - built.capacity * sizeof(KeyRow));
    for (uint32_t at = 0; at < table->used; at++)
        if (table->rows[at].record)
            append_row(&built, table->rows[at]);
        else if (table->holds)
            built.rows[built.used++] = table->rows[at];
    forget_key_order(table);
    data_free(table->rows);
    table->rows = built.rows;
    table->used = built.used;
    table->capacity = built.capacity;
    table->mask = built.mask;
    table->kept_holes = table->holds != 0;
    return 1;
}

static inline void shrink_if_sparse(KeyTable *table)
{
    if (table->holds)
        return;
    if (!table->count) {
        forget_key_order(table);
        data_free(table->rows);
        table->rows = NULL;
        table->used = table->capacity = 0;
    } else if (table->count < table->capacity / 4 || (table->kept_holes && table->count < table->used))
        (void)keys_rebuild(table);
}

/* ---------------------------------------------------------------- keys */
inline KeyRow *keys_find(const KeyTable *table, const Key *key)
{
    KeyRow *row;
    if (!table->count)
        return NULL;
    for (uint32_t number = key->hash; (row = bucket_row(table, number)); number++)
        if (row->hash == key->hash && row->record) {
            Element name = record_name(row->record);
            if (name.size == key->name.size && !memcmp(name.at, key->name.at, name.size))
                return row;
        }
    return NULL;
}

static inline int is_changeable(const KeyTable *table)
{
    if (table->is_frozen)
        PyErr_SetString(PyExc_TypeError, "the table of unused slots cannot be changed");
    return !table->is_frozen;
}

/* Account for a record that is about to be stored. */
static inline void admit_record(KeyTable *table, const Record *record)
{
    PyObject *value = record_object(record);
    if (value && PyType_IS_GC(Py_TYPE(value)) && !PyObject_GC_IsTracked((PyObject *)table))
        PyObject_GC_Track(table);
    table->expiring += record->expires;
}

inline int keys_adopt(KeyTable *table, KeyRow *row, uint32_t hash, Record *record)
{
    Record *old = row ? row->record : NULL;
    if (!old && (!is_changeable(table) || (table->used == table->capacity && !keys_rebuild(table)))) {
        record_release(record);
        if (!PyErr_Occurred())
            PyErr_NoMemory();
        return 0;
    }
    admit_record(table, record);
    if (old) {
        row->record = record;
        table->expiring -= old->expires;
        record_release(old);
    } else {
        append_row(table, (KeyRow){record, hash});
        table->count++;
    }
    return 1;
}

inline int keys_put(KeyTable *table, KeyRow *row, const Key *key, Element value, long long at_ms)
{
    Record *record = record_new(row ? record_name(row->record) : key->name, value, at_ms);
    return record && keys_adopt(table, row, key->hash, record);
}

inline void keys_remove(KeyTable *table, KeyRow *row)
{
    Record *record = row->record;
    row->record = NULL;
    table->expiring -= record->expires;
    table->count--;
    shrink_if_sparse(table);
    record_release(record);
}

KeyTable *keys_new(void)
{
    KeyTable *table = PyObject_GC_New(KeyTable, &KeyTableType);
    if (table)
        memset(&table->rows, 0, sizeof *table - offsetof(KeyTable, rows));
    return table;
}

KeyTable *keys_copy(const KeyTable *table)
{
    KeyTable *copy = keys_new();
    if (!copy || !table->count)
        return copy;
    if (!(copy->rows = data_malloc(keys_bytes(table)))) {
        Py_DECREF(copy);
        return (KeyTable *)PyErr_NoMemory();
    }
    memcpy(copy->rows, table->rows, keys_bytes(table));
    for (KeyRow *row = copy->rows; copy->used < table->used; copy->used++, row++)
        if (row->record && !(row->record = record_share(row->record))) {
            Py_DECREF(copy);
            return NULL;
        }
    copy->count = table->count;
    copy->capacity = table->capacity;
    copy->mask = table->mask;
    copy->expiring = table->expiring;
    if (PyObject_GC_IsTracked((PyObject *)table))
        PyObject_GC_Track(copy);
    return copy;
}

/* ---------------------------------------------------------------- positions */
void keys_release(KeyTable *table)
{
    table->holds--;
    shrink_if_sparse(table);
}

int keys_put_at(KeyTable *table, size_t position, const Key *key, Element value, long long at_ms)
{
    KeyRow *row = table->holds && position < table->used ? &table->rows[position] : NULL;
    uint32_t number = key->hash;
    if (!is_changeable(table))
        return 0;
    if (!row || row->record || row->hash != key->hash || keys_find(table, key))
        return (PyErr_SetString(PyExc_ValueError, "the key was not removed from this position"), 0);
    if (!(row->record = record_new(key->name, value, at_ms)))
        return 0;
    /* A bucket that still points to the row is on this probe. A second one could leave the index without a free bucket. */
    for (const KeyRow *other; (other = bucket_row(table, number)) && other != row;)
        number++;
    set_bucket(table, number, (uint32_t)position);
    admit_record(table, row->record);
    restore_key_order(table, (uint32_t)position);
    table->count++;
    return 1;
}

/* ---------------------------------------------------------------- editing strings */
/* Return a string's size, rounded up by at most an eighth. A string that grows in place is allocated with this size, so
 * that it moves only now and then. */
static inline size_t roomy_size(size_t size)
{
    size_t step = GRAIN;
    while (16 * step < size)
        step *= 2;
    return (size + step - 1) & ~(step - 1);
}

/* Lengthen, with zeros, a long string that only its record refers to. Return it, or NULL on an exception. */
static PyObject *lengthen_in_place(Record *record, Py_ssize_t size)
{
    PyObject *string = record_object(record);
    Py_ssize_t before = PyBytes_GET_SIZE(string);
    if (!(string = PyObject_Realloc(string, roomy_size(offsetof(PyBytesObject, ob_sval) + size + 1))))
        return PyErr_NoMemory();
    Py_SET_SIZE(string, size);
    memset(PyBytes_AS_STRING(string) + before, 0, size - before + 1);
    memcpy((uint8_t *)encoded_value(record) + 1, &string, sizeof string);
    return string;
}

PyObject *writable_string(Record *record, Py_ssize_t size)
{
    Element old = record_value(record);
    PyObject *created;
    if (old.object && record->holders == 1 && Py_REFCNT(old.object) == 1 && size <= 2 * old.size)
        return Py_XNewRef(size > old.size ? lengthen_in_place(record, size) : old.object);
    /* Call bytes(n): it gets zero pages from the system, which cost nothing until they are touched. */
    created = PyObject_CallFunction((PyObject *)&PyBytes_Type, "n", Py_MAX(size, old.size));
    if (created)
        memcpy(PyBytes_AS_STRING(created), old.at, old.size);
    return created;
}

int commit_string(KeyTable *table, KeyRow *row, const Key *key, PyObject *string)
{
    int done = string == record_object(row->record) ||
               keys_put(table, row, key, element_of_bytes(string), record_deadline(row->record));
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wdeprecated-declarations" /* once ob_shash is removed, there is no cached hash to reset */
    ((PyBytesObject *)string)->ob_shash = -1;
#pragma GCC diagnostic pop
    Py_DECREF(string);
    return done;
}

/* ---------------------------------------------------------------- the tables of a database */
inline KeyTable *own_table(PyObject *slots, PyObject *base, int slot)
{
    KeyTable *table = table_in(slots, slot);
    if (!table->is_frozen && !(base && table == table_in(base, slot)))
        return table;
    table = keys_copy(table);
    return table && !PyList_SetItem(slots, slot, (PyObject *)table) ? table : NULL;
}

inline void keys_prefetch(const KeyTable *table, uint32_t hash, int step)
{
    const KeyRow *row;
    if (!table->count)
        return;
    if (!step)
        __builtin_prefetch(keys_bucket(table, hash));
    else if ((row = bucket_row(table, hash)))
        __builtin_prefetch(step == 1 ? (const void *)row : row->record);
}
