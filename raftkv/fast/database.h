/* Access to a Python database: 16384 key tables by hash slot, an index of deadlines, and a dirty flag for each slot.
 *
 * A command returns DONE, FAILED or FALLBACK. FALLBACK means that nothing was changed and Python must run the command.
 * So every command checks first and changes afterwards, and writes a reply that might not fit before the change.
 *
 * Values are used as borrowed references, because nothing else changes the database during a call. */
#pragma once

#include "expiry_index.h"
#include "ledger.h"

enum {
    ARGS_MAX = 24, /* per command, including its name */
    STRING_BYTES_MAX = 512 * 1024 * 1024,
};

enum { SLOT_OWNED, SLOT_FROZEN }; /* as in raftkv/store/slots.py */

#define NOW_MS_MAX (1LL << 62) /* leaves ample room for adding a TTL */

typedef enum { FAILED = -1, FALLBACK = 0, DONE = 1 } Outcome;

typedef struct {
    PyObject *slots;     /* list of SLOTS key tables */
    PyObject *base;      /* list of the SLOTS tables that may be shared; NULL if the database shares nothing */
    ExpiryIndex *order;  /* the deadlines, sorted */
    char *changed;       /* SLOTS bytes; NULL: only reads are allowed */
    PyObject *changed_keys;      /* list that collects the changed keys; NULL if not needed */
    PyObject *awaited;   /* dict of keys with blocked clients, whose writes fall back; NULL if none */
    PyObject *expiring_hashes; /* KeyTable of keys with field TTLs, whose commands all fall back; NULL if none */
    PyObject *filtered;  /* tuple of the key filter's prefixes, whose writes fall back; NULL if none */
    PyObject *savepoint; /* tuple of the open savepoint's parts (savepoints.h); NULL if none */
    int screens;         /* whether any of `base`, `awaited`, `expiring_hashes` and `filtered` is set */
    int needs_objects;   /* whether any of `changed_keys`, `awaited`, `expiring_hashes` and `ledger` is set */
    Ledger *ledger;      /* NULL: memory is not limited */
    const char *slot_states; /* SLOTS bytes; NULL: the cluster is not sharded */
    PyObject *placed;        /* tuple of the placement rules (prefixes.h); NULL if none */
    long long now_ms;
    Py_ssize_t size_change;
    Replies replies;
    Py_ssize_t misses; /* replies that are nil */
    int eventual;      /* whether the database is eventual, so changes must be captured */
} Run;

typedef struct {
    const Arg *argv; /* the name included */
    int count;
    Key key; /* the first */
} Call;

/* ---------------------------------------------------------------- lookup */
static inline PyObject *bytes_of(const Arg *word) { return PyBytes_FromStringAndSize(word->at, word->size); }

static inline KeyTable *table_of_key(const Run *run, const Key *key) { return table_in(run->slots, key->slot); }

/* Give a key of key_of_arg() the bytes object that Python's observers need, if there are any. The functions below need
 * this. Return false on an exception. */
static inline int key_open(const Run *run, Key *key)
{
    return !run->needs_objects || (key->name.object = PyBytes_FromStringAndSize(key->name.at, key->name.size));
}

static inline void key_close(Key *key) { Py_CLEAR(key->name.object); }

/* Get the record of a key, or NULL if it is missing. An expired key gives FALLBACK, and nothing else does. The value may
 * be the stub of a cold value of any type, so a command whose result depends on the type must fall back for classes that
 * it does not know. */
static inline Outcome peek(const Run *run, const Key *key, const Record **record)
{
    *record = keys_record(table_of_key(run, key), key);
    return *record && (*record)->expires && record_deadline(*record) <= run->now_ms ? FALLBACK : DONE;
}

/* Like peek(), and record an access to the key. */
static inline Outcome find_record(const Run *run, const Key *key, const Record **record)
{
    Outcome outcome = peek(run, key, record);
    if (run->ledger && *record)
        ledger_use(run->ledger, key->name.object, !run->changed || run->eventual); /* eventual: local reads run among writes */
    return outcome;
}

/* Get the value of the first key, or NULL if it is missing. A short string has no object, and gives None. */
static inline Outcome find(const Run *run, const Call *call, PyObject **value)
{
    const Record *record;
    Outcome outcome = find_record(run, &call->key, &record);
    *value = !record ? NULL : record_object(record) ? record_object(record) : Py_None;
    return outcome;
}

static inline int is_type(PyObject *value, const void *type) { return (const void *)Py_TYPE(value) == type; }

/* Like find(). A value that is not a `type` gives FALLBACK. So does any value that a command might edit in an eventual
 * database, where Python must record the edit. */
static inline Outcome lookup_typed(const Run *run, const Call *call, const void *type, PyObject **value)
{
    Outcome outcome = find(run, call, value);
    return *value && (!is_type(*value, type) || (run->eventual && run->changed)) ? FALLBACK : outcome;
}

/* Get the string at the first key. Its `at` is NULL if the key is missing. Another type gives FALLBACK. */
static inline Outcome lookup_string(const Run *run, const Call *call, Element *string)
{
    const Record *record;
    Outcome outcome = find_record(run, &call->key, &record);
    *string = record ? record_value(record) : (Element){0};
    return record && !is_string_value(*string) ? FALLBACK : outcome;
}

/* Return a borrowed reference to an attribute, which `owner` keeps alive. */
static inline PyObject *borrow_attr(PyObject *owner, PyObject *name)
{
    PyObject *part = PyObject_GetAttr(owner, name);
    Py_XDECREF(part);
    return part;
}

/* ---------------------------------------------------------------- change */
enum { KEEP_DEADLINE = -1 }; /* in place of a deadline, where 0 means none */

/* Record that a key has changed. If appending runs out of memory, run() sees the pending exception. */
static inline void note_changed(const Run *run, const Key *key)
{
    run->changed[key->slot] = 1;
    if (run->changed_keys)
        (void)PyList_Append(run->changed_keys, key->name.object);
}

/* Record that the container at the first key was changed in place. */
void note_container_changed(const Run *run, const Call *call);

Outcome store(Run *run, const Key *key, Element value, long long at_ms);

/* Change the deadline of a key that exists. */
Outcome set_deadline(const Run *run, const Key *key, long long at_ms);

/* Remove a key that exists. */
Outcome drop(Run *run, const Key *key);

/* Like lookup_typed(), but create an empty container for a missing key. The command must fill it. */
Outcome lookup_or_create(Run *run, const Call *call, void *type, PyObject **value);

/* Record a removal from a container, and delete the key if no elements are `left`. */
static inline Outcome after_removal(Run *run, const Call *call, Py_ssize_t left)
{
    note_container_changed(run, call);
    return left ? DONE : drop(run, &call->key);
}

/* ---------------------------------------------------------------- arguments and replies */
/* Compare an argument with `upper`, ignoring case. `upper` must contain only letters and dots. */
int arg_equals(const Arg *word, const char *upper);

enum { DIGITS_MAX = 18 }; /* any integer with this many digits fits into 64 bits */

/* Parse an integer in canonical form with at most `digits` digits. */
int parse_integer(const char *at, Py_ssize_t size, int digits, long long *number);

static inline int number_in(const Arg *word, long long *number)
{
    return parse_integer(word->at, word->size, DIGITS_MAX, number);
}

static inline Outcome reply_text(Run *run, const char *text)
{
    return put_text(&run->replies, text, (Py_ssize_t)strlen(text)) ? DONE : FALLBACK;
}

static inline Outcome reply_number(Run *run, long long number)
{
    return put_number(&run->replies, ':', number) ? DONE : FALLBACK;
}

static inline Outcome reply_nil(Run *run)
{
    run->misses++;
    return put_nil(&run->replies) ? DONE : FALLBACK;
}

/* Reply with the result of lookup_string(). */
static inline Outcome reply_string(Run *run, Element string)
{
    return !string.at ? reply_nil(run) : put_bulk_element(&run->replies, string) ? DONE : FALLBACK;
}
