/* One database as the Python side keeps it: 16384 dicts by hash slot, deadlines by key, a mark for each changed slot.
 *
 * A command answers one of three things. UNUSUAL means: nothing was changed, let Python do it. So every command looks
 * first and changes afterwards, and a reply that might not fit is written before the change.
 *
 * All keys, fields and members are of the type bytes, so looking one up cannot fail. Should it all the same, run() sees
 * that an exception is set. What a dict of the database holds is used as a borrowed reference: nobody else changes the
 * database meanwhile. */
#ifndef RAFTKV_DATABASE_H
#define RAFTKV_DATABASE_H

#include "expiry_index.h"
#include <stdint.h>

enum {
    SLOTS = 16384,
    WORDS_MAX = 24, /* of a command, its name included */
    STRING_BYTES_MAX = 512 * 1024 * 1024,
};

#define NOW_MS_MAX (1LL << 62) /* far more may be added to it */

typedef enum { FAILED = -1, UNUSUAL = 0, DONE = 1 } Outcome;

typedef struct {
    PyObject *slots;     /* list of SLOTS dicts */
    PyObject *deadlines; /* dict: key to ms since the epoch */
    ExpiryIndex *order;  /* the same deadlines, sorted */
    char *changed;       /* SLOTS bytes; NULL: only reads are allowed */
    PyObject *told;      /* list that gets each changed key; NULL: nobody asks */
    PyObject *awaited;   /* dict of keys whose writes are UNUSUAL: somebody has to hear of each at once; NULL: none */
    Ledger *ledger;      /* NULL: memory is not limited */
    long long now_ms;
    Py_ssize_t size_change;
    PyObject *set_type, *zset_type;
    Replies replies;
    Py_ssize_t misses; /* replies that are nil */
    int eventual;      /* the database is: what is changed must be told apart */
} Run;

typedef struct {
    const Word *words; /* the name included */
    int count;
    int slot;      /* of the first key */
    PyObject *key; /* the first key */
} Call;

/* ---------------------------------------------------------------- hash slots */
static uint16_t crc16_table[256]; /* CRC16/XMODEM, as Redis Cluster has it */

static void crc16_begin(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint16_t crc = (uint16_t)(byte << 8);
        for (int bit = 0; bit < 8; bit++)
            crc = (uint16_t)(crc & 0x8000 ? (crc << 1) ^ 0x1021 : crc << 1);
        crc16_table[byte] = crc;
    }
}

/* The slot of a key: only what is inside the first {...} counts, if that is not empty. */
static inline int slot_of(const Word *key)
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

static inline PyObject *slot_dict(const Run *run, int slot) { return PyList_GET_ITEM(run->slots, slot); }

/* ---------------------------------------------------------------- look */
static inline PyObject *bytes_of(const Word *word) { return PyBytes_FromStringAndSize(word->at, word->size); }

/* When a key expires; 0: never. */
static inline long long deadline_of(const Run *run, PyObject *key)
{
    PyObject *deadline = PyDict_GET_SIZE(run->deadlines) ? PyDict_GetItemWithError(run->deadlines, key) : NULL;
    return deadline ? PyLong_AsLongLong(deadline) : 0;
}

/* What a key holds; NULL if it is missing. A key whose time has come is UNUSUAL. */
static inline Outcome peek(const Run *run, int slot, PyObject *key, PyObject **value)
{
    long long deadline;
    *value = PyDict_GetItemWithError(slot_dict(run, slot), key);
    deadline = *value ? deadline_of(run, key) : 0;
    return deadline && deadline <= run->now_ms ? UNUSUAL : DONE;
}

/* The same, and the key counts as used. */
static inline Outcome find(const Run *run, int slot, PyObject *key, PyObject **value)
{
    Outcome outcome = peek(run, slot, key, value);
    if (run->ledger && *value)
        ledger_use(run->ledger, key, !run->changed || run->eventual); /* its reads may run among writes */
    return outcome;
}

static inline int is_type(PyObject *value, const void *type) { return (const void *)Py_TYPE(value) == type; }

/* What the first key holds; NULL if it is missing. Anything but a `type` is UNUSUAL. */
static inline Outcome look(const Run *run, const Call *call, const void *type, PyObject **value)
{
    Outcome outcome = find(run, call->slot, call->key, value);
    return *value && !is_type(*value, type) ? UNUSUAL : outcome;
}

/* A part of an object that keeps it alive. */
static inline PyObject *part_of(PyObject *owner, PyObject *name)
{
    PyObject *part = PyObject_GetAttr(owner, name);
    Py_XDECREF(part);
    return part;
}

/* ---------------------------------------------------------------- change */
/* Should there be no memory for the list, run() sees that an exception is set. */
static inline void tell(const Run *run, int slot, PyObject *key)
{
    run->changed[slot] = 1;
    if (run->told)
        (void)PyList_Append(run->told, key);
}

/* The same of a container that was changed in place. */
static inline void mark(const Run *run, int slot, PyObject *key)
{
    tell(run, slot, key);
    if (run->ledger)
        ledger_changed(run->ledger, key, PyDict_GetItemWithError(slot_dict(run, slot), key));
}

/* Store a value; a deadline that the key has stays. */
static inline Outcome keep(Run *run, int slot, PyObject *key, PyObject *value)
{
    PyObject *dict = slot_dict(run, slot);
    Py_ssize_t before = PyDict_GET_SIZE(dict);
    if (PyDict_SetItem(dict, key, value))
        return FAILED;
    run->size_change += PyDict_GET_SIZE(dict) - before;
    tell(run, slot, key);
    if (run->ledger)
        ledger_stored(run->ledger, key, value);
    return DONE;
}

static inline Outcome forget_deadline(const Run *run, PyObject *key)
{
    long long deadline = deadline_of(run, key);
    if (!deadline)
        return DONE;
    expiry_discard(run->order, deadline, key);
    return PyDict_DelItem(run->deadlines, key) ? FAILED : DONE;
}

/* Store a value without a deadline. */
static inline Outcome store(Run *run, int slot, PyObject *key, PyObject *value)
{
    return keep(run, slot, key, value) == DONE ? forget_deadline(run, key) : FAILED;
}

/* Remove a key that is there. */
static inline Outcome drop(Run *run, int slot, PyObject *key)
{
    if (PyDict_DelItem(slot_dict(run, slot), key))
        return FAILED;
    run->size_change--;
    tell(run, slot, key);
    if (run->ledger)
        ledger_forget(run->ledger, key);
    return forget_deadline(run, key);
}

/* As look(), but a missing key gets an empty container, which the command must fill. */
static inline Outcome look_or_make(Run *run, const Call *call, void *type, PyObject **value)
{
    Outcome outcome = look(run, call, type, value);
    if (outcome == DONE && !*value) {
        *value = PyObject_CallNoArgs(type);
        outcome = *value ? store(run, call->slot, call->key, *value) : FAILED;
        Py_XDECREF(*value); /* the dict has it */
    }
    return outcome;
}

/* After something was taken out of a container: `left` elements are still there. */
static inline Outcome taken_from(Run *run, const Call *call, Py_ssize_t left)
{
    mark(run, call->slot, call->key);
    return left ? DONE : drop(run, call->slot, call->key);
}

/* ---------------------------------------------------------------- words and answers */
/* A word in any mixture of cases; `upper` has only letters. */
static inline int is_word(const Word *word, const char *upper)
{
    Py_ssize_t size = (Py_ssize_t)strlen(upper);
    if (word->size != size)
        return 0;
    for (Py_ssize_t i = 0; i < size; i++)
        if ((word->at[i] & ~0x20) != upper[i])
            return 0;
    return 1;
}

enum { DIGITS_MAX = 18 }; /* of a whole number that fits 64 bits whatever it is */

/* The shortest spelling of a number of at most `digits` digits. */
static inline int whole_number(const char *at, Py_ssize_t size, int digits, long long *number)
{
    int negative = size > 0 && at[0] == '-';
    long long found = 0;
    at += negative;
    size -= negative;
    if (size < 1 || size > digits || (at[0] == '0' && (size > 1 || negative)))
        return 0;
    for (; size; size--, at++) {
        if (*at < '0' || *at > '9')
            return 0;
        found = found * 10 + (*at - '0');
    }
    *number = negative ? -found : found;
    return 1;
}

static inline int number_in(const Word *word, long long *number)
{
    return whole_number(word->at, word->size, DIGITS_MAX, number);
}

static inline Outcome answer_text(Run *run, const char *text)
{
    return put_text(&run->replies, text, (Py_ssize_t)strlen(text)) ? DONE : UNUSUAL;
}

static inline Outcome answer_number(Run *run, long long number)
{
    return put_number(&run->replies, ':', number) ? DONE : UNUSUAL;
}

/* A string, or nil for NULL. */
static inline Outcome answer_bulk(Run *run, PyObject *value)
{
    run->misses += value == NULL;
    return (value ? put_bulk(&run->replies, value) : put_nil(&run->replies)) ? DONE : UNUSUAL;
}

#endif
