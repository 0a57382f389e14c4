/* The keys of one hash slot, in insertion order. plain_key_table.py is the same in Python and documents the interface.
 *
 * A key is one allocation, its *record*: the deadline if it has one, the name, and the value. The name and a short
 * string are encoded as in containers/elements.h. Any other value is a reference to an object.
 *
 * Records are immutable, so copies of a table share them. A table is an array of rows, followed by an open-addressing
 * index of their positions. A removed row stays as a hole until the table is rebuilt.
 *
 * Like a dict, a table is tracked by the garbage collector only once it holds a value that could be part of a cycle. */
#pragma once

#include "containers/elements.h"

enum {
    SLOTS = 16384,
    HOLDERS_MAX = (1 << 15) - 1,
    KEY_ROWS_MAX = 1 << 30,
};

typedef struct {
    uint16_t holders : 15, expires : 1;
    uint8_t bytes[];
} Record;

typedef struct __attribute__((packed, aligned(4))) {
    Record *record; /* NULL: a hole */
    uint32_t hash;
} KeyRow;

typedef struct {
    PyObject_HEAD
    KeyRow *rows;
    uint32_t count, used, capacity; /* keys, rows including holes, rows allocated */
    uint32_t mask;                  /* the number of buckets in the index, minus 1 */
    uint32_t expiring;              /* the keys that have a deadline */
    uint32_t is_frozen : 1;         /* the table is the empty one that all unused slots share */
    uint32_t kept_holes : 1;        /* the last rebuild did, because positions were held */
    uint32_t has_crc_index : 1;     /* see key_order.h */
    uint32_t holds : 29;            /* see keys_hold() */
} KeyTable;

/* A name to look up. */
typedef struct {
    Element name;
    uint32_t hash;
    int slot;
} Key;

extern PyTypeObject KeyTableType;

/* ---------------------------------------------------------------- hashing */
void hashing_init(void);

/* Return the hash slot of a key. If the key has a non-empty hash tag {...}, only the first tag is hashed. */
int slot_of(const Arg *key);

Key key_of_arg(const Arg *word);

/* For a table that is already known. */
static inline Key key_without_slot(PyObject *bytes)
{
    return (Key){element_of_bytes(bytes), (uint32_t)PyBytes_Type.tp_hash(bytes), 0};
}

static inline Key key_of_bytes(PyObject *bytes)
{
    Key key = key_without_slot(bytes);
    key.slot = slot_of(&(Arg){key.name.at, key.name.size});
    return key;
}

/* ---------------------------------------------------------------- records */
/* A value is an Element too. If it is no string, only its object is valid, and its size exceeds INLINE_MAX. */
static inline Element value_of_object(PyObject *object)
{
    return PyBytes_CheckExact(object) ? element_of_bytes(object) : (Element){NULL, PY_SSIZE_T_MAX, object};
}

static const Element ANY_OBJECT = {NULL, PY_SSIZE_T_MAX, NULL}; /* for key_memory() */

static inline int is_string_value(Element value) { return value.at != NULL; }

static inline const uint8_t *encoded_name(const Record *record) { return record->bytes + sizeof(long long) * record->expires; }

static inline const uint8_t *encoded_value(const Record *record) { return encoded_name(record) + encoded_size(encoded_name(record)); }

static inline Element record_name(const Record *record) { return decode_element(encoded_name(record)); }

/* Return the value's object, or NULL for a string in the record. */
static inline PyObject *record_object(const Record *record)
{
    const uint8_t *at = encoded_value(record);
    return *at == REFERENCE ? reference_at(at) : NULL;
}

static inline Element record_value(const Record *record)
{
    const uint8_t *at = encoded_value(record);
    return *at == REFERENCE ? value_of_object(reference_at(at)) : decode_element(at);
}

/* Return 0 if there is none. */
static inline long long record_deadline(const Record *record)
{
    long long at_ms = 0;
    if (record->expires)
        memcpy(&at_ms, record->bytes, sizeof at_ms);
    return at_ms;
}

static inline size_t size_once_encoded(Py_ssize_t size) { return 1 + (size > INLINE_MAX ? sizeof(PyObject *) : (size_t)size); }

/* Return the memory of a key without a deadline, including its value if that is a string. */
long long key_memory(Element name, Element value);

/* Freeing a value can run any code, so the caller's table must be consistent. */
void record_release(Record *record);

/* Return a record for one more table to hold, or NULL if memory runs out. */
Record *record_share(Record *record);

/* ---------------------------------------------------------------- the index */
/* A bucket holds the position of a row plus 1, or 0 if it is free. */
static inline size_t bucket_bytes(uint32_t capacity) { return capacity <= UINT8_MAX ? 1 : capacity <= UINT16_MAX ? 2 : 4; }

static inline size_t keys_bytes(const KeyTable *table)
{
    return table->capacity ? table->capacity * sizeof(KeyRow) + (table->mask + (size_t)1) * bucket_bytes(table->capacity) : 0;
}

/* ---------------------------------------------------------------- keys */
/* The row is valid until the table changes. */
KeyRow *keys_find(const KeyTable *table, const Key *key);

static inline Record *keys_record(const KeyTable *table, const Key *key)
{
    const KeyRow *row = keys_find(table, key);
    return row ? row->record : NULL;
}

/* Store a record, whose reference moves in, at the `row` that keys_find() gave. Return false on an exception. */
int keys_adopt(KeyTable *table, KeyRow *row, uint32_t hash, Record *record);

/* Like keys_adopt(), with a new record. The value may be part of the old one. */
int keys_put(KeyTable *table, KeyRow *row, const Key *key, Element value, long long at_ms);

void keys_remove(KeyTable *table, KeyRow *row);
KeyTable *keys_new(void);
KeyTable *keys_copy(const KeyTable *table);

/* ---------------------------------------------------------------- positions */
/* Keep every row at its position until the matching keys_release(). Unlike a release, this moves no KeyRow. */
static inline void keys_hold(KeyTable *table) { table->holds++; }

void keys_release(KeyTable *table);

static inline uint32_t keys_position(const KeyTable *table, const KeyRow *row) { return (uint32_t)(row - table->rows); }

/* Put an absent key back at the position from which it was removed. Return false on an exception. */
int keys_put_at(KeyTable *table, size_t position, const Key *key, Element value, long long at_ms);

/* ---------------------------------------------------------------- editing strings */
/* Return a new reference to a string of at least `size` bytes that starts like the record's, and may be written to. It
 * is the record's own if nothing else (another table, a pending reply) refers to that. */
PyObject *writable_string(Record *record, Py_ssize_t size);

/* Make a string from writable_string(), whose reference moves in, the value of its row. Return false on an exception. */
int commit_string(KeyTable *table, KeyRow *row, const Key *key, PyObject *string);

/* ---------------------------------------------------------------- the tables of a database */
static inline int is_slot_list(PyObject *list) { return PyList_CheckExact(list) && PyList_GET_SIZE(list) == SLOTS; }

static inline KeyTable *table_in(PyObject *slots, int slot) { return (KeyTable *)PyList_GET_ITEM(slots, slot); }

/* Return a slot's table, which is first replaced by a copy if it is frozen or the same as in `base`, which may be NULL.
 * This changes no key. Return NULL on an exception. */
KeyTable *own_table(PyObject *slots, PyObject *base, int slot);

/* Prefetch one step further on the way to a record: 0 is the bucket, 1 the row and 2 the record. */
void keys_prefetch(const KeyTable *table, uint32_t hash, int step);
