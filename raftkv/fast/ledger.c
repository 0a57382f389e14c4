#include "ledger.h"
#include "containers/containers.h"
#include "module.h"
#include <structmember.h>

enum {
    BUCKETS_MIN = 8,
    COUNT_FIRST = 5,
    COUNT_MAX = 255,
    USES_MAX = 3,
    READS_MAX = 2048,
    READ_KEY_BYTES_MAX = 1024,
    AT_ONCE_MAX = 32, /* the most elements of a container that is measured here, not in Python */
    NEIGHBOURS = 8, /* adjacent rows are sampled together, as they share cache lines */
};

/* ---------------------------------------------------------------- sizes */
int is_string(PyObject *string)
{
    if (!PyBytes_CheckExact(string))
        PyErr_SetString(PyExc_TypeError, "bytes are needed");
    return PyBytes_CheckExact(string);
}

static inline long long name_bytes(Element name) { return accounted_bytes(name, ANY_OBJECT); }

PyObject *weigh(PyObject *Py_UNUSED(module), PyObject *strings)
{
    PyObject *walk = PyObject_GetIter(strings), *one;
    long long total = 0;
    while (walk && (one = PyIter_Next(walk))) {
        if (is_string(one))
            total += string_bytes(one);
        else
            Py_CLEAR(walk);
        Py_DECREF(one);
    }
    Py_XDECREF(walk);
    return PyErr_Occurred() ? NULL : PyLong_FromLongLong(total);
}

/* ---------------------------------------------------------------- tables */
static inline uint32_t hash_of(PyObject *key) { return (uint32_t)PyObject_Hash(key); }

static inline StatsTable *table_of(Ledger *ledger, uint32_t hash) { return &ledger->tables[hash % TABLES]; }

static inline size_t home_bucket(const StatsTable *table, uint32_t hash) { return hash / TABLES & (table->buckets - 1); }

static inline size_t next_bucket(const StatsTable *table, size_t place) { return (place + 1) & (table->buckets - 1); }

void ledger_prefetch(Ledger *ledger, uint32_t hash)
{
    StatsTable *table = table_of(ledger, hash);
    if (table->buckets)
        __builtin_prefetch(&table->rows[home_bucket(table, hash)]);
}

static inline KeyStats *row_in(StatsTable *tables, Element name, uint32_t hash)
{
    StatsTable *table = &tables[hash % TABLES];
    if (!table->buckets)
        return NULL;
    for (size_t at = home_bucket(table, hash); table->rows[at].name; at = next_bucket(table, at)) {
        KeyStats *row = &table->rows[at];
        if (row->hash == hash && !compare_elements(decode_element(row->name), name))
            return row;
    }
    return NULL;
}

inline KeyStats *stats_of(Ledger *ledger, PyObject *key) { return row_in(ledger->tables, element_of_bytes(key), hash_of(key)); }

static inline KeyStats *free_bucket(const StatsTable *table, uint32_t hash)
{
    size_t at = home_bucket(table, hash);
    while (table->rows[at].name)
        at = next_bucket(table, at);
    return &table->rows[at];
}

/* Resize a table. Return false, leaving it unchanged, if memory runs out. */
static int rebuild(StatsTable *table, size_t buckets)
{
    StatsTable created = {PyMem_Calloc(buckets, sizeof(KeyStats)), buckets, table->taken};
    if (!created.rows)
        return 0;
    for (size_t at = 0; at < table->buckets; at++)
        if (table->rows[at].name)
            *free_bucket(&created, table->rows[at].hash) = table->rows[at];
    PyMem_Free(table->rows);
    *table = created;
    return 1;
}

static inline KeyStats *add_row(StatsTable *tables, uint8_t *name, uint32_t hash)
{
    StatsTable *table = &tables[hash % TABLES];
    KeyStats *row;
    if (4 * table->taken >= 3 * table->buckets && !rebuild(table, Py_MAX(2 * table->buckets, BUCKETS_MIN)))
        return (KeyStats *)PyErr_NoMemory();
    row = free_bucket(table, hash);
    *row = (KeyStats){.name = name, .hash = hash, .stub = NULL};
    table->taken++;
    return row;
}

static inline void free_name(uint8_t *name)
{
    if (name)
        release_elements(name, 1);
    data_free(name);
}

static KeyStats *add_stats(Ledger *ledger, PyObject *key)
{
    uint8_t *name = data_malloc(size_once_encoded(PyBytes_GET_SIZE(key)));
    KeyStats *row;
    if (!name)
        return (KeyStats *)PyErr_NoMemory();
    (void)encode_element(name, element_of_bytes(key)); /* this allocates nothing, as the key is an object */
    if (!(row = add_row(ledger->tables, name, hash_of(key)))) {
        free_name(name);
        return NULL;
    }
    row->used_ms = ledger->now_ms;
    row->count = COUNT_FIRST;
    ledger->keys++;
    if (ledger->model) {
        ledger->accesses++;
        row->hit_class = model_added(ledger->model, row->hash, ledger->keys);
    }
    Py_XSETREF(ledger->last, Py_NewRef(key));
    return row;
}

/* Backward-shift deletion: later rows move up, but not before their home bucket, so no probe ends too early. */
static void remove_row(StatsTable *tables, KeyStats *row)
{
    StatsTable *table = &tables[row->hash % TABLES];
    size_t hole = row - table->rows, mask = table->buckets - 1;
    for (size_t at = next_bucket(table, hole); table->rows[at].name; at = next_bucket(table, at))
        if (((at - home_bucket(table, table->rows[at].hash)) & mask) >= ((at - hole) & mask)) {
            table->rows[hole] = table->rows[at];
            hole = at;
        }
    table->rows[hole].name = NULL;
    if (4 * --table->taken < table->buckets && table->buckets > BUCKETS_MIN)
        (void)rebuild(table, table->buckets / 2);
}

/* ---------------------------------------------------------------- the index of spillable values */
static inline long long value_bytes(const KeyStats *row) { return (long long)row->grains * GRAIN - name_bytes(decode_element(row->name)); }

static inline KeyStats *index_entry(Ledger *ledger, const KeyStats *row)
{
    return row && row->spillable ? row_in(ledger->spillable, decode_element(row->name), row->hash) : NULL;
}

static void set_stub(Ledger *ledger, KeyStats *entry, PyObject *stub, long long size)
{
    ledger->stubs_bytes += size - entry->grains; /* an entry of the index holds its record's size there, in bytes */
    entry->grains = (uint32_t)size;
    ledger->stubs += (stub != NULL) - (entry->stub != NULL);
    Py_XSETREF(entry->stub, Py_XNewRef(stub));
}

static void unindex(Ledger *ledger, KeyStats *row)
{
    KeyStats *entry = index_entry(ledger, row);
    if (!entry)
        return;
    set_stub(ledger, entry, NULL, 0);
    remove_row(ledger->spillable, entry);
    row->spillable = 0;
    ledger->spillable_keys--;
    ledger->spillable_bytes -= value_bytes(row);
}

/* Give a row a new size, and update the index. The value has changed, so its stub is dropped. */
static void reindex(Ledger *ledger, KeyStats *row, uint32_t grains)
{
    unindex(ledger, row);
    row->grains = grains;
    if (value_bytes(row) >= (row->container ? 1 : ledger->spill_bytes_min) && add_row(ledger->spillable, row->name, row->hash)) {
        row->spillable = 1;
        ledger->spillable_keys++;
        ledger->spillable_bytes += value_bytes(row);
    }
}

/* ---------------------------------------------------------------- updates from commands */
/* If memory runs out, the caller sees the pending exception. */
static inline uint32_t draw(Ledger *ledger) /* the upper half of Knuth's linear congruential generator */
{
    ledger->rng_state = ledger->rng_state * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)(ledger->rng_state >> 32);
}

static inline long long idle_ms(const Ledger *ledger, const KeyStats *row)
{
    return Py_MAX(ledger->now_ms - (long long)row->used_ms, 0);
}

static inline int count_of(const Ledger *ledger, const KeyStats *row)
{
    long long periods = 0;
    if (ledger->decay_ms > 0 && idle_ms(ledger, row))
        periods = ledger->now_ms / ledger->decay_ms - (long long)row->used_ms / ledger->decay_ms;
    return (int)Py_MAX((long long)row->count - periods, 0);
}

static inline void mark_used(Ledger *ledger, KeyStats *row)
{
    if (ledger->model) {
        ledger->accesses++;
        if (idle_ms(ledger, row))
            row->hit_class = model_hit(ledger->model, row->hit_class, idle_ms(ledger, row), ledger->keys);
    }
    row->uses += row->uses < USES_MAX;
    row->used_ms = ledger->now_ms;
}

static inline void count_use(Ledger *ledger, KeyStats *row, PyObject *key)
{
    if (ledger->by_frequency) {
        int count = count_of(ledger, row), again = key == ledger->last && PyBytes_GET_SIZE(key) > 1;
        double odds = (double)Py_MAX(count - COUNT_FIRST, 0) * ledger->log_factor + 1;
        row->count = count + (!again && count < COUNT_MAX && draw(ledger) * odds <= UINT32_MAX);
        Py_XSETREF(ledger->last, Py_NewRef(key));
    }
    mark_used(ledger, row);
}

inline void set_size(Ledger *ledger, KeyStats *row, long long size)
{
    long long grains = Py_MIN(Py_MAX(size, 0) / GRAIN, UINT32_MAX);
    ledger->total += (grains - row->grains) * GRAIN;
    if (ledger->spill_bytes_min)
        reindex(ledger, row, (uint32_t)grains);
    else
        row->grains = (uint32_t)grains;
}

inline void ledger_use(Ledger *ledger, PyObject *key, int local)
{
    KeyStats *row = stats_of(ledger, key);
    if (!row)
        return;
    count_use(ledger, row, key);
    if (local && !row->unreported && PyList_GET_SIZE(ledger->reads) < READS_MAX && PyBytes_GET_SIZE(key) <= READ_KEY_BYTES_MAX)
        row->unreported = !PyList_Append(ledger->reads, key);
}

inline void ledger_stored(Ledger *ledger, PyObject *key, Element value)
{
    KeyStats *row = stats_of(ledger, key);
    int container = !is_string_value(value);
    if (row)
        count_use(ledger, row, key);
    else if (!(row = add_stats(ledger, key)))
        return;
    if (row->container)
        (void)PySet_Add(ledger->changed, key);
    row->container = container;
    set_size(ledger, row, container ? 0 : accounted_bytes(element_of_bytes(key), value));
}

void ledger_changed(Ledger *ledger, PyObject *key, PyObject *value)
{
    KeyStats *row = value ? stats_of(ledger, key) : NULL;
    if (row && is_container(value) && PyObject_Size(value) <= AT_ONCE_MAX)
        set_size(ledger, row, name_bytes(element_of_bytes(key)) + container_memory(value));
    else
        (void)PySet_Add(ledger->changed, key);
}

inline void ledger_forget(Ledger *ledger, PyObject *key)
{
    KeyStats *row = stats_of(ledger, key);
    if (!row)
        return;
    if (row->container)
        (void)PySet_Add(ledger->changed, key);
    unindex(ledger, row);
    if (ledger->model)
        model_removed(ledger->model, row->hash, row->hit_class, idle_ms(ledger, row), ledger->keys);
    ledger->total -= (long long)row->grains * GRAIN;
    ledger->keys--;
    free_name(row->name);
    remove_row(ledger->tables, row);
}

/* ---------------------------------------------------------------- eviction candidates */
typedef struct {
    uint64_t cold;
    const KeyStats *row;
} Sample;

static inline uint64_t coldness(const Ledger *ledger, const KeyStats *row)
{
    if (ledger->model)
        return model_score(ledger->model, row->hit_class, idle_ms(ledger, row), (long long)row->grains * GRAIN);
    return (ledger->by_frequency ? (uint64_t)(COUNT_MAX - count_of(ledger, row)) << 48 : 0) + idle_ms(ledger, row);
}

/* Sift down in a heap with the coldest key on top. Only a few of the sampled keys are needed in order. */
static void sift_down(Sample *heap, Py_ssize_t count, Py_ssize_t at)
{
    Sample one = heap[at];
    for (Py_ssize_t below; (below = 2 * at + 1) < count; at = below) {
        below += below + 1 < count && heap[below + 1].cold > heap[below].cold;
        if (heap[below].cold <= one.cold)
            break;
        heap[at] = heap[below];
    }
    heap[at] = one;
}

/* Sample `count` rows at random. If that is `all` of them, take each row once. */
static void sample_rows(Ledger *ledger, const StatsTable *tables, int all, Sample *samples, Py_ssize_t count)
{
    for (int next = 0; count; next++) {
        const StatsTable *table = &tables[all ? (uint32_t)next : draw(ledger) % TABLES];
        size_t left = all ? table->taken : Py_MIN(table->taken, NEIGHBOURS);
        for (size_t at = home_bucket(table, draw(ledger)); left && count; at = next_bucket(table, at))
            if (table->rows[at].name) {
                samples[--count].row = &table->rows[at];
                left--;
            }
    }
}

/* Collect the rows of those `keys` that have one, and return their number. */
static Py_ssize_t find_rows(Ledger *ledger, Sample *samples, PyObject *keys)
{
    Py_ssize_t count = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(keys) && is_string(PyList_GET_ITEM(keys, i)); i++) {
        samples[count].row = stats_of(ledger, PyList_GET_ITEM(keys, i));
        count += samples[count].row != NULL;
    }
    return count;
}

static PyObject *Ledger_coldest(Ledger *self, PyObject *args)
{
    PyObject *among, *spared, *found;
    Py_ssize_t most, count, keys;
    Sample *samples;
    int spillable = 0;
    if (!PyArg_ParseTuple(args, "OnO!|p", &among, &most, &PySet_Type, &spared, &spillable))
        return NULL;
    keys = spillable ? self->spillable_keys : self->keys;
    count = PyList_CheckExact(among) ? PyList_GET_SIZE(among) : Py_MIN(PyLong_AsSsize_t(among), keys);
    if (count <= 0)
        return PyErr_Occurred() ? NULL : PyList_New(0);
    if (!(samples = PyMem_New(Sample, count)))
        return PyErr_NoMemory();
    if (PyList_CheckExact(among))
        count = find_rows(self, samples, among);
    else
        sample_rows(self, spillable ? self->spillable : self->tables, count == keys, samples, count);
    for (Sample *one = samples; spillable && one < samples + count; one++)
        one->row = row_in(self->tables, decode_element(one->row->name), one->row->hash);
    for (Sample *one = samples; one < samples + count; one++)
        one->cold = coldness(self, one->row);
    for (Sample *one = samples; spillable && one < samples + count; one++)
        one->cold <<= 2 * (USES_MAX - Py_MAX(one->row->uses, 1));
    for (Py_ssize_t at = count / 2; at--;)
        sift_down(samples, count, at);
    found = PyErr_Occurred() ? NULL : PyList_New(0);
    while (found && count && PyList_GET_SIZE(found) < most) {
        Sample one = samples[0];
        PyObject *key = bytes_of_element(decode_element(one.row->name));
        samples[0] = samples[--count];
        sift_down(samples, count, 0);
        __builtin_prefetch(samples[0].row->name);
        if (!key) {
            Py_CLEAR(found);
        } else if (!PySet_Contains(spared, key)) {
            PyObject *created = Py_BuildValue("(LLO)", (long long)one.cold, (long long)one.row->grains * GRAIN, key);
            if (!created || PyList_Append(found, created))
                Py_CLEAR(found);
            Py_XDECREF(created);
        }
        Py_XDECREF(key);
    }
    PyMem_Free(samples);
    return found;
}

/* ---------------------------------------------------------------- the other methods */
static PyObject *nothing(void) { return PyErr_Occurred() ? NULL : Py_NewRef(Py_None); }

static int is_key_and_more(PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 2)
        PyErr_SetString(PyExc_TypeError, "expected a key and one more argument");
    return nargs == 2 && is_string(args[0]);
}

static PyObject *Ledger_stored(Ledger *self, PyObject *const *args, Py_ssize_t nargs)
{
    if (!is_key_and_more(args, nargs))
        return NULL;
    ledger_stored(self, args[0], value_of_object(args[1]));
    if (!PyBytes_CheckExact(args[1]))
        (void)PySet_Add(self->changed, args[0]);
    return nothing();
}

static PyObject *Ledger_use(Ledger *self, PyObject *const *args, Py_ssize_t nargs)
{
    if (is_key_and_more(args, nargs))
        ledger_use(self, args[0], args[1] == Py_True);
    return nothing();
}

static PyObject *Ledger_resize(Ledger *self, PyObject *const *args, Py_ssize_t nargs)
{
    long long size = is_key_and_more(args, nargs) ? PyLong_AsLongLong(args[1]) : 0;
    KeyStats *row = PyErr_Occurred() ? NULL : stats_of(self, args[0]);
    if (row)
        set_size(self, row, size);
    return nothing();
}

static PyObject *Ledger_forget(Ledger *self, PyObject *key)
{
    if (is_string(key))
        ledger_forget(self, key);
    return nothing();
}

static PyObject *Ledger_pin(Ledger *self, PyObject *key)
{
    if (is_string(key))
        unindex(self, stats_of(self, key));
    return nothing();
}

static PyObject *Ledger_keep_stub(Ledger *self, PyObject *args)
{
    PyObject *key, *stub;
    unsigned int size;
    KeyStats *entry;
    if (!PyArg_ParseTuple(args, "OOI", &key, &stub, &size) || !is_string(key))
        return NULL;
    if ((entry = row_in(self->spillable, element_of_bytes(key), hash_of(key))))
        set_stub(self, entry, stub, size);
    return nothing();
}

static PyObject *Ledger_stub_of(Ledger *self, PyObject *key)
{
    KeyStats *entry = is_string(key) ? row_in(self->spillable, element_of_bytes(key), hash_of(key)) : NULL;
    return entry && entry->stub && !PySet_Contains(self->changed, key) ? Py_NewRef(entry->stub) : nothing();
}

static PyObject *Ledger_row(Ledger *self, PyObject *key)
{
    const KeyStats *row = is_string(key) ? stats_of(self, key) : NULL;
    if (!row)
        return PyErr_Occurred() ? NULL : Py_BuildValue("(iii)", 0, 0, COUNT_FIRST);
    return Py_BuildValue("(LLi)", (long long)row->grains * GRAIN, idle_ms(self, row), count_of(self, row));
}

static PyObject *Ledger_take_reads(Ledger *self, PyObject *Py_UNUSED(none))
{
    char counts[READS_MAX];
    PyObject *keys = self->reads, *next = PyList_New(0);
    if (!next)
        return NULL;
    self->reads = next;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(keys); i++) {
        KeyStats *row = stats_of(self, PyList_GET_ITEM(keys, i));
        counts[i] = row ? (char)count_of(self, row) : 0;
        if (row)
            row->unreported = 0;
    }
    return Py_BuildValue("(Ny#)", keys, counts, PyList_GET_SIZE(keys));
}

static PyObject *Ledger_merge_reads(Ledger *self, PyObject *args)
{
    PyObject *keys;
    const unsigned char *counts;
    Py_ssize_t size;
    if (!PyArg_ParseTuple(args, "O!y#", &PyList_Type, &keys, &counts, &size))
        return NULL;
    for (Py_ssize_t i = 0; i < Py_MIN(size, PyList_GET_SIZE(keys)) && is_string(PyList_GET_ITEM(keys, i)); i++) {
        KeyStats *row = stats_of(self, PyList_GET_ITEM(keys, i));
        if (row) {
            row->count = Py_MAX(count_of(self, row), counts[i]);
            mark_used(self, row);
        }
    }
    return nothing();
}

static PyObject *Ledger_learns(Ledger *self, void *Py_UNUSED(closure)) { return PyBool_FromLong(self->model != NULL); }

static int Ledger_set_learns(Ledger *self, PyObject *learns, void *Py_UNUSED(closure))
{
    if (learns != Py_True) {
        model_free(self->model);
        self->model = NULL;
    } else if (!self->model && !(self->model = model_new())) {
        PyErr_NoMemory();
        return -1;
    }
    return 0;
}

static PyObject *Ledger_ghost_bytes(Ledger *self, void *Py_UNUSED(closure))
{
    return PyLong_FromSsize_t(self->model ? model_ghost_bytes(self->model) : 0);
}

static Py_ssize_t Ledger_length(Ledger *self) { return self->keys; }

/* The rows go from the end of each table, which leaves the ledger fit only for more of this. */
static PyObject *Ledger_release(Ledger *self, PyObject *given)
{
    Py_ssize_t limit = PyLong_AsSsize_t(given), released = 0;
    for (int number = 0; number < 2 * TABLES && released < limit; number++) {
        StatsTable *table = number < TABLES ? &self->tables[number] : &self->spillable[number - TABLES];
        while (table->buckets && released < limit) {
            KeyStats *row = &table->rows[--table->buckets];
            released += row->name != NULL;
            if (number < TABLES)
                free_name(row->name);
            else if (row->name)
                Py_XDECREF(row->stub);
        }
    }
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(released);
}

static void Ledger_dealloc(Ledger *self)
{
    for (StatsTable *table = self->tables; table < self->tables + TABLES; table++) {
        for (size_t at = 0; at < table->buckets; at++)
            free_name(table->rows[at].name);
        PyMem_Free(table->rows);
    }
    for (StatsTable *table = self->spillable; table < self->spillable + TABLES; table++) {
        for (KeyStats *entry = table->rows; table->taken && entry < table->rows + table->buckets; entry++)
            if (entry->name)
                Py_XDECREF(entry->stub);
        PyMem_Free(table->rows);
    }
    model_free(self->model);
    Py_XDECREF(self->changed);
    Py_XDECREF(self->reads);
    Py_XDECREF(self->last);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *Ledger_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    unsigned long long seed;
    Ledger *self = PyArg_ParseTuple(args, "K", &seed) ? (Ledger *)type->tp_alloc(type, 0) : NULL;
    if (self && (self->changed = PySet_New(NULL)) && (self->reads = PyList_New(0)))
        self->rng_state = seed;
    else
        Py_CLEAR(self);
    return (PyObject *)self;
}

#define LEDGER_METHOD(name, flags) {#name, (PyCFunction)(void (*)(void))Ledger_##name, flags, NULL}

static PyMethodDef LEDGER_METHODS[] = {
    LEDGER_METHOD(stored, METH_FASTCALL),
    LEDGER_METHOD(use, METH_FASTCALL),
    LEDGER_METHOD(resize, METH_FASTCALL),
    LEDGER_METHOD(forget, METH_O),
    LEDGER_METHOD(pin, METH_O),
    LEDGER_METHOD(keep_stub, METH_VARARGS),
    LEDGER_METHOD(stub_of, METH_O),
    LEDGER_METHOD(row, METH_O),
    LEDGER_METHOD(coldest, METH_VARARGS),
    LEDGER_METHOD(take_reads, METH_NOARGS),
    LEDGER_METHOD(merge_reads, METH_VARARGS),
    LEDGER_METHOD(release, METH_O),
    {NULL, NULL, 0, NULL},
};

static PyMemberDef LEDGER_MEMBERS[] = {
    {"total", T_LONGLONG, offsetof(Ledger, total), READONLY, NULL},
    {"changed", T_OBJECT, offsetof(Ledger, changed), READONLY, NULL},
    {"spill_bytes_min", T_LONGLONG, offsetof(Ledger, spill_bytes_min), 0, NULL},
    {"spillable_keys", T_PYSSIZET, offsetof(Ledger, spillable_keys), READONLY, NULL},
    {"spillable_bytes", T_LONGLONG, offsetof(Ledger, spillable_bytes), READONLY, NULL},
    {"stubs", T_PYSSIZET, offsetof(Ledger, stubs), READONLY, NULL},
    {"stubs_bytes", T_LONGLONG, offsetof(Ledger, stubs_bytes), READONLY, NULL},
    {"now_ms", T_LONGLONG, offsetof(Ledger, now_ms), 0, NULL},
    {"log_factor", T_LONGLONG, offsetof(Ledger, log_factor), 0, NULL},
    {"decay_ms", T_LONGLONG, offsetof(Ledger, decay_ms), 0, NULL},
    {"by_frequency", T_BOOL, offsetof(Ledger, by_frequency), 0, NULL},
    {"accesses", T_LONGLONG, offsetof(Ledger, accesses), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef LEDGER_PROPERTIES[] = {
    {"learns", (getter)Ledger_learns, (setter)Ledger_set_learns, NULL, NULL},
    {"ghost_bytes", (getter)Ledger_ghost_bytes, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PySequenceMethods LEDGER_LENGTH = {.sq_length = (lenfunc)Ledger_length};

PyTypeObject LedgerType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.MemoryAccounting",
    .tp_basicsize = sizeof(Ledger),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = Ledger_new,
    .tp_dealloc = (destructor)Ledger_dealloc,
    .tp_methods = LEDGER_METHODS,
    .tp_members = LEDGER_MEMBERS,
    .tp_getset = LEDGER_PROPERTIES,
    .tp_as_sequence = &LEDGER_LENGTH,
};
