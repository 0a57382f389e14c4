/* The "ledger": each key's size and LRU/LFU data while memory is limited. Python sees it as MemoryAccounting, which
 * plain_accounting.py implements in Python and documents.
 *
 * A row takes 24 bytes, where a dict of lists takes 200, and rows can be sampled at random. They are stored in many
 * open-addressing tables, so that growing one table never stalls the node.
 *
 * Under tiering a second set of tables indexes the values that can be spilled, so that they can be sampled however
 * many small keys there are. */
#pragma once

#include "hit_model.h"
#include "key_table.h"

enum { TABLES = 64 };

typedef struct {
    uint8_t *name; /* an encoded element, which the index of spillable values borrows; NULL: the bucket is free */
    uint32_t hash, grains;
    union {
        struct {
            uint64_t used_ms : 48, count : 8, unreported : 1, container : 1, spillable : 1, uses : 2, hit_class : 3;
        };
        PyObject *stub; /* in the index of spillable values: the stub of an unchanged value, or NULL */
    };
} KeyStats;

typedef struct {
    KeyStats *rows;
    size_t buckets, taken; /* buckets: 0, or a power of two */
} StatsTable;

typedef struct {
    PyObject_HEAD
    StatsTable tables[TABLES], spillable[TABLES];
    PyObject *changed, *reads, *last;
    HitModel *model; /* NULL unless the policy is allkeys-learned */
    long long total, now_ms, log_factor, decay_ms, accesses;
    long long spill_bytes_min, spillable_bytes, stubs_bytes;
    Py_ssize_t keys, spillable_keys, stubs;
    uint64_t rng_state;
    char by_frequency;
} Ledger;

int is_string(PyObject *string);

/* Return the size of a key, including its value if that is a string, and its row's copy of the name. */
static inline long long accounted_bytes(Element name, Element value)
{
    return key_memory(name, value) + allocated_bytes(size_once_encoded(name.size)) + (name.size > INLINE_MAX ? sized_string_bytes(name.size) : 0);
}

void ledger_prefetch(Ledger *ledger, uint32_t hash);
KeyStats *stats_of(Ledger *ledger, PyObject *key);
void set_size(Ledger *ledger, KeyStats *row, long long size);
void ledger_use(Ledger *ledger, PyObject *key, int local);

/* Record a write. For a container, the caller must report the change afterwards so that it is measured. */
void ledger_stored(Ledger *ledger, PyObject *key, Element value);

/* Measure a small container now, as raftkv/store/usage.py would do later. */
void ledger_changed(Ledger *ledger, PyObject *key, PyObject *value);

void ledger_forget(Ledger *ledger, PyObject *key);
extern PyTypeObject LedgerType;

static inline Ledger *ledger_or_null(PyObject *given) { return Py_IS_TYPE(given, &LedgerType) ? (Ledger *)given : NULL; }
