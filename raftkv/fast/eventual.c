/* Encodes and applies the CRDT operations for writes to plain strings in an eventual database. raftkv/eventual/ defines
 * their meaning. A record is byte for byte what raftkv/eventual/operations.py encodes for the same write. */
#include "database.h"
#include "module.h"
#include "values.h"

enum {
    SHARDS = 256,
    SLOTS_PER_SHARD = SLOTS / SHARDS,
    TIME_BYTES = 8,
    STAMP_BYTES = 14,
    RECORD_BYTES = 96, /* the maximum size of a record, excluding its key and value */
    RECORD_SMALL = 1024,
};

#define FOREVER (1LL << 62) /* as in raftkv/eventual/operations.py */

typedef struct {
    PyObject *slots;             /* of the database, as in Run */
    PyObject *entries;           /* list of SHARDS key tables: key to the timestamp of its only write, or to other metadata */
    PyObject *seen;              /* list of SHARDS version vectors */
    PyObject *replica;
    Py_buffer digests;           /* SHARDS uint64_t, as in EventualDatabase.digests */
    Ledger *ledger;
    long long number; /* the database number */
    uint64_t time;    /* the time part of the newest timestamp */
} Store;

/* ---------------------------------------------------------------- MessagePack */
static inline char *pack_big(char *to, uint64_t number, int bytes)
{
    while (bytes--)
        *to++ = (char)(number >> 8 * bytes);
    return to;
}

static inline char *pack_bytes(char *to, const char *bytes, Py_ssize_t size)
{
    int width = size < 1 << 8 ? 1 : size < 1 << 16 ? 2 : 4;
    *to++ = (char)(width == 1 ? 0xc4 : width == 2 ? 0xc5 : 0xc6);
    to = pack_big(to, (uint64_t)size, width);
    memcpy(to, bytes, size);
    return to + size;
}

static inline char *pack_object(char *to, PyObject *bytes)
{
    return pack_bytes(to, PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes));
}

static inline char *pack_text(char *to, const char *text, int size)
{
    memcpy(to, text, size);
    return to + size;
}

/* Operation(stamp, number, key, [Part(TEXT, [Change(b"", value, [mark])])], TtlChange([], deadline, [(b"", stamp)])) */
static PyObject *record_of(const Store *store, PyObject *key, Element value, const char *mark, PyObject *stamp, uint64_t deadline)
{
    Py_ssize_t size = PyBytes_GET_SIZE(key) + value.size + RECORD_BYTES;
    char small[RECORD_SMALL], *begin = size > RECORD_SMALL ? PyMem_Malloc(size) : small, *to = begin;
    PyObject *record;
    if (!to)
        return PyErr_NoMemory();
    *to++ = (char)0x97;
    to = pack_object(to, stamp);
    *to++ = (char)store->number;
    to = pack_object(to, key);
    to = pack_text(to, "\x91\x93\x00\x91\x95\xc4\x00", 7); /* one part: a string; one change, of the element "" */
    to = pack_bytes(to, value.at, value.size);
    *to++ = (char)(mark ? 0x91 : 0x90);
    if (mark)
        to = pack_bytes(to, mark, STAMP_BYTES);
    to = pack_text(to, "\x90\xc0\xc2", 3); /* no sums, not wiped */
    if (deadline) {
        to = pack_text(to, "\x93\x90\xcf", 3);
        to = pack_big(to, deadline, 8);
        to = pack_text(to, "\x91\x92\xc4\x00", 4);
        to = pack_object(to, stamp);
    } else
        *to++ = (char)0xc0;
    to = pack_text(to, "\x90\xff", 2); /* Operation.context is empty and Operation.shard is -1 */
    record = PyBytes_FromStringAndSize(begin, to - begin);
    if (begin != small)
        PyMem_Free(begin);
    return record;
}

/* ---------------------------------------------------------------- one write */
static inline PyObject *next_stamp(Store *store)
{
    PyObject *stamp = PyBytes_FromStringAndSize(NULL, STAMP_BYTES);
    if (stamp) {
        char *to = pack_big(PyBytes_AS_STRING(stamp), ++store->time, TIME_BYTES);
        memcpy(to, PyBytes_AS_STRING(store->replica), STAMP_BYTES - TIME_BYTES);
    }
    return stamp;
}

static inline uint64_t digest_of(const char *stamp) { return stamp ? murmur_of((const unsigned char *)stamp, STAMP_BYTES, 0) : 0; }

/* The metadata of a key that is missing or a plain string. */
typedef struct {
    KeyTable *table;
    KeyRow *row;       /* NULL if the key is missing */
    const char *stamp; /* likewise; it points into the row's record */
} Mark;

/* Look up the metadata of a key. Return false if it is anything but a timestamp. */
static int find_mark(const Store *store, const Key *key, Mark *mark)
{
    PyObject *table = PyList_GET_ITEM(store->entries, key->slot / SLOTS_PER_SHARD);
    Element value;
    if (!Py_IS_TYPE(table, &KeyTableType))
        return 0;
    mark->table = (KeyTable *)table;
    mark->row = keys_find(mark->table, key);
    value = mark->row ? record_value(mark->row->record) : (Element){0};
    mark->stamp = value.at;
    return !mark->row || value.size == STAMP_BYTES;
}

/* EventualDatabase.set_mark and EventualDatabase.weigh for the plain string `value`. Return 0, or -1 on error. */
static int set_mark(Store *store, const Key *key, Element value, const Mark *mark, PyObject *stamp)
{
    uint64_t change = digest_of(mark->stamp) ^ digest_of(PyBytes_AS_STRING(stamp)); /* first: the old record is freed */
    KeyStats *stats = store->ledger ? stats_of(store->ledger, key->name.object) : NULL;
    if (!keys_put(mark->table, mark->row, key, element_of_bytes(stamp), 0))
        return -1;
    ((uint64_t *)store->digests.buf)[key->slot / SLOTS_PER_SHARD] ^= change;
    if (stats)
        set_size(store->ledger, stats, accounted_bytes(key->name, value) + key_memory(key->name, element_of_bytes(stamp)));
    return 0;
}

static PyObject *operation_tuple(int shard, PyObject *stamp, PyObject *record)
{
    PyObject *number = PyLong_FromLong(shard), *operation = number ? PyTuple_Pack(3, number, stamp, record) : NULL;
    Py_XDECREF(number);
    return operation;
}

/* Timestamp a key's value and append (shard, timestamp, record) to `found`.
 * Return FALLBACK unless the key holds a plain string and was missing or a plain string before. */
static Outcome capture_string(Store *store, PyObject *key, PyObject *found)
{
    const Key wanted = key_of_bytes(key);
    const Record *stored = keys_record(table_in(store->slots, wanted.slot), &wanted);
    int shard = wanted.slot / SLOTS_PER_SHARD;
    PyObject *seen = PyList_GET_ITEM(store->seen, shard), *stamp, *record = NULL, *operation = NULL;
    Mark mark;
    long long at_ms = stored ? record_deadline(stored) : 0;
    Outcome outcome = FAILED;
    if (!stored || !is_string_value(record_value(stored)) || !find_mark(store, &wanted, &mark) ||
        (at_ms && at_ms >> 32 <= 0) || at_ms == FOREVER)
        return FALLBACK;
    stamp = next_stamp(store);
    if (stamp)
        record = record_of(store, key, record_value(stored), mark.stamp, stamp, (uint64_t)at_ms);
    if (record)
        operation = operation_tuple(shard, stamp, record);
    if (operation && !PyList_Append(found, operation) && !set_mark(store, &wanted, record_value(stored), &mark, stamp) &&
        !PyDict_SetItem(seen, store->replica, stamp))
        outcome = DONE;
    Py_XDECREF(stamp);
    Py_XDECREF(record);
    Py_XDECREF(operation);
    return outcome;
}

static inline int is_list_of(PyObject *list, Py_ssize_t size) { return PyList_CheckExact(list) && PyList_GET_SIZE(list) == size; }

static int is_store(const Store *store)
{
    return is_list_of(store->slots, SLOTS) && is_list_of(store->entries, SHARDS) && is_list_of(store->seen, SHARDS) &&
           store->digests.len == SHARDS * (Py_ssize_t)sizeof(uint64_t);
}

PyObject *capture_strings(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *changed, *ledger, *found, *rest, *key, *written;
    Py_ssize_t at = 0;
    unsigned long long time;
    Store store;
    if (!PyArg_ParseTuple(args, "O!LKO!OOOw*O", &PyDict_Type, &changed, &store.number, &time, &PyBytes_Type, &store.replica,
                          &store.slots, &store.entries, &store.seen, &store.digests, &ledger))
        return NULL;
    store.ledger = ledger_or_null(ledger);
    store.time = time;
    found = PyList_New(0);
    rest = PyDict_New();
    while (found && rest && PyDict_Next(changed, &at, &key, &written)) {
        int eligible = written == Py_True && PyBytes_CheckExact(key) && store.number >= 0 && store.number < 128 &&
                    PyBytes_GET_SIZE(store.replica) == STAMP_BYTES - TIME_BYTES && is_store(&store);
        Outcome outcome = eligible ? capture_string(&store, key, found) : FALLBACK;
        if (outcome == FAILED || (outcome == FALLBACK && PyDict_SetItem(rest, key, written)))
            break;
    }
    PyBuffer_Release(&store.digests);
    if (!PyErr_Occurred())
        return Py_BuildValue("(NNK)", found, rest, (unsigned long long)store.time);
    Py_XDECREF(found);
    Py_XDECREF(rest);
    return NULL;
}

/* ---------------------------------------------------------------- from other members */
typedef struct {
    const char *stamp;
    int number;
    Arg key, value, mark; /* mark.at is NULL if the write supersedes nothing */
} RemoteWrite;

static inline int skip(const char **at, const char *end, const char *text, int size)
{
    if (end - *at < size || memcmp(*at, text, size))
        return 0;
    *at += size;
    return 1;
}

static int read_packed(const char **at, const char *end, Arg *word)
{
    const uint8_t *p = (const uint8_t *)*at;
    int width = end - *at < 5 ? 0 : p[0] == 0xc4 ? 1 : p[0] == 0xc5 ? 2 : p[0] == 0xc6 ? 4 : 0;
    Py_ssize_t size = 0;
    for (int i = 1; i <= width; i++)
        size = size << 8 | p[i];
    if (!width || end - *at - 1 - width < size)
        return 0;
    word->at = *at + 1 + width;
    word->size = size;
    *at = word->at + size;
    return 1;
}

static inline int read_stamp(const char **at, const char *end, Arg *stamp)
{
    return read_packed(at, end, stamp) && stamp->size == STAMP_BYTES;
}

/* Parse the start of a record: timestamp, database and key. Fails for FLUSHDB, which has no key. */
static int read_head(const char **at, const char *end, RemoteWrite *remote)
{
    Arg stamp;
    if (!skip(at, end, "\x97", 1) || !read_stamp(at, end, &stamp) || *at == end || (uint8_t)**at > 0x7f)
        return 0;
    remote->stamp = stamp.at;
    remote->number = *(*at)++;
    return read_packed(at, end, &remote->key) && remote->key.size;
}

/* Parse the rest of what record_of() writes for a string without a deadline. */
static int read_string(const char **at, const char *end, RemoteWrite *remote)
{
    remote->mark.at = NULL;
    return skip(at, end, "\x91\x93\x00\x91\x95\xc4\x00", 7) && read_packed(at, end, &remote->value) &&
           (skip(at, end, "\x90", 1) || (skip(at, end, "\x91", 1) && read_stamp(at, end, &remote->mark))) &&
           skip(at, end, "\x90\xc0\xc2\xc0\x90\xff", 6) && *at == end;
}

/* Advance a version vector to `stamp`. Return 1 if it advanced, 0 if it already covered the timestamp, -1 on error. */
static int advance_vector(PyObject *vector, PyObject *replica, PyObject *stamp)
{
    PyObject *known = PyDict_GetItemWithError(vector, replica);
    if (known && (!PyBytes_CheckExact(known) || PyBytes_GET_SIZE(known) != STAMP_BYTES ||
                  memcmp(PyBytes_AS_STRING(known), PyBytes_AS_STRING(stamp), STAMP_BYTES) >= 0))
        return 0;
    return PyDict_SetItem(vector, replica, stamp) ? -1 : 1;
}

/* Store a remote string if the key is missing or holds exactly the superseded write, and has no deadline. */
static Outcome store_remote(Store *store, const RemoteWrite *remote, PyObject *stamp, Py_ssize_t *grown)
{
    PyObject *name = bytes_of(&remote->key);
    Key key = name ? key_of_bytes(name) : (Key){0};
    KeyTable *table = name ? own_table(store->slots, NULL, key.slot) : NULL;
    Element value = element_of_arg(&remote->value);
    Outcome outcome = FAILED;
    if (table) {
        KeyRow *row = keys_find(table, &key);
        Mark mark;
        if (!find_mark(store, &key, &mark) || !mark.stamp != !remote->mark.at ||
            (mark.stamp && memcmp(mark.stamp, remote->mark.at, STAMP_BYTES)) || (row && row->record->expires))
            outcome = FALLBACK;
        else if (keys_put(table, row, &key, value, 0)) {
            *grown += !row;
            if (store->ledger)
                ledger_stored(store->ledger, name, value);
            outcome = set_mark(store, &key, value, &mark, stamp) ? FAILED : DONE;
        }
    }
    Py_XDECREF(name);
    return outcome;
}

/* Apply one record from another member. FALLBACK means that nothing was changed. */
static Outcome apply_record(Store *store, PyObject *known, PyObject *record, PyObject *found, Py_ssize_t *grown,
                           uint64_t latest)
{
    const char *at = PyBytes_AS_STRING(record), *end = at + PyBytes_GET_SIZE(record);
    RemoteWrite remote;
    PyObject *stamp, *replica, *seen, *newest, *operation = NULL;
    uint64_t time = 0;
    int shard;
    Outcome outcome = FALLBACK;
    if (!read_head(&at, end, &remote) || remote.number != store->number)
        return FALLBACK;
    for (int i = 0; i < TIME_BYTES; i++)
        time = time << 8 | (uint8_t)remote.stamp[i];
    if (time > latest)
        return FALLBACK;
    shard = slot_of(&remote.key) / SLOTS_PER_SHARD;
    seen = PyList_GET_ITEM(store->seen, shard);
    stamp = PyBytes_FromStringAndSize(remote.stamp, STAMP_BYTES);
    replica = PyBytes_FromStringAndSize(remote.stamp + TIME_BYTES, STAMP_BYTES - TIME_BYTES);
    if (!stamp || !replica)
        outcome = FAILED;
    else {
        newest = PyDict_GetItemWithError(seen, replica);
        if (newest && PyBytes_CheckExact(newest) && PyBytes_GET_SIZE(newest) == STAMP_BYTES &&
            memcmp(PyBytes_AS_STRING(newest), remote.stamp, STAMP_BYTES) >= 0)
            outcome = DONE; /* a duplicate */
        else if (read_string(&at, end, &remote)) {
            outcome = store_remote(store, &remote, stamp, grown);
            if (outcome == DONE && (!(operation = operation_tuple(shard, stamp, record)) || PyList_Append(found, operation) ||
                                    advance_vector(seen, replica, stamp) < 0))
                outcome = FAILED;
            store->time = Py_MAX(store->time, time);
        }
    }
    if (outcome == DONE && known != Py_None && advance_vector(PyList_GET_ITEM(known, shard), replica, stamp) < 0)
        outcome = FAILED;
    Py_XDECREF(stamp);
    Py_XDECREF(replica);
    Py_XDECREF(operation);
    return outcome;
}

PyObject *apply_strings(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *records, *known, *ledger, *found;
    Py_ssize_t at, grown = 0;
    unsigned long long time, latest;
    Store store = {0};
    Outcome outcome = DONE;
    if (!PyArg_ParseTuple(args, "O!nOKLKOOOw*O", &PyList_Type, &records, &at, &known, &latest, &store.number, &time,
                          &store.slots, &store.entries, &store.seen, &store.digests, &ledger))
        return NULL;
    store.ledger = ledger_or_null(ledger);
    store.time = time;
    found = PyList_New(0);
    if (!found) {
        PyBuffer_Release(&store.digests);
        return NULL;
    }
    if (!is_store(&store) || (known != Py_None && !is_list_of(known, SHARDS)))
        outcome = FALLBACK;
    while (outcome == DONE && at < PyList_GET_SIZE(records)) {
        PyObject *record = PyList_GET_ITEM(records, at);
        outcome = PyBytes_CheckExact(record) ? apply_record(&store, known, record, found, &grown, latest) : FALLBACK;
        at += outcome == DONE;
    }
    PyBuffer_Release(&store.digests);
    if (!PyErr_Occurred())
        return Py_BuildValue("(nNnK)", at, found, grown, (unsigned long long)store.time);
    Py_DECREF(found);
    return NULL;
}
