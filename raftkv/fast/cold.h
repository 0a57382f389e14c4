/* The stub that stands for a value on disk, and the totals of a store's stubs. plain_cold.py implements both in Python
 * and documents them.
 *
 * A stub takes 48 bytes and is invisible to the garbage collector. With 600,000 Python objects instead, a full
 * collection takes 140 ms. */
#pragma once

#include "key_table.h"

typedef struct {
    PyObject_HEAD
    long long count, size, key_bytes;
    uint64_t *freed;
    size_t freed_count, freed_room;
} ColdTotals;

typedef struct {
    PyObject_HEAD
    ColdTotals *store;
    unsigned long long digest;
    uint64_t record : 48, kind : 8, key_grains : 8;
    unsigned int size, length;
} ColdValue;

extern PyTypeObject ColdTotalsType;
extern PyTypeObject ColdValueType;

/* Return the stub in a record, or NULL if there is no record or no stub. */
static inline ColdValue *cold_value_of(const Record *record)
{
    PyObject *value = record ? record_object(record) : NULL;
    return value && Py_IS_TYPE(value, &ColdValueType) ? (ColdValue *)value : NULL;
}
