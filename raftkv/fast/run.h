/* Prepares and runs the commands of commands.h, for both extensions: _fast.c and scripting/native/_native.c. */
#ifndef RAFTKV_RUN_H
#define RAFTKV_RUN_H

#include "commands.h"

/* The items of Database._fast_path_args. */
enum {
    PART_SLOTS,
    PART_DEADLINES,
    PART_ORDER,
    PART_CHANGED,
    PART_CHANGED_KEYS,
    PART_NOW_MS,
    PART_SET_TYPE,
    PART_ZSET_TYPE,
    PART_ROOM,
    PART_EVENTUAL,
    PART_AWAITED,
    PART_LEDGER,
    PART_SLOT_STATES,
    PARTS,
};

/* Each extension compiles its own copy of these types, but only those of raftkv.fast._fast have instances. */
static PyTypeObject *expiry_index_type = &ExpiryIndexType, *ledger_type = &LedgerType;

/* Initialize `run` from the parts of a database. Return false, with an exception set, if they are something else. */
static int read_parts(Run *run, int proto, PyObject *const *parts)
{
    PyObject *changed = parts[PART_CHANGED], *states = parts[PART_SLOT_STATES];
    int beyond = 0;
    if (!PyList_CheckExact(parts[PART_SLOTS]) || !PyDict_CheckExact(parts[PART_DEADLINES]) ||
        !Py_IS_TYPE(parts[PART_ORDER], expiry_index_type)) {
        PyErr_SetString(PyExc_TypeError, "the arguments are not the parts of a database");
        return 0;
    }
    run->slots = parts[PART_SLOTS];
    run->deadlines = parts[PART_DEADLINES];
    run->order = (ExpiryIndex *)parts[PART_ORDER];
    run->changed = NULL;
    if (PyByteArray_CheckExact(changed) && PyByteArray_GET_SIZE(changed) == SLOTS)
        run->changed = PyByteArray_AS_STRING(changed);
    run->changed_keys = PyList_CheckExact(parts[PART_CHANGED_KEYS]) ? parts[PART_CHANGED_KEYS] : NULL;
    run->now_ms = PyLong_AsLongLongAndOverflow(parts[PART_NOW_MS], &beyond);
    if (beyond)
        run->now_ms = NOW_MS_MAX + 1;
    run->set_type = parts[PART_SET_TYPE];
    run->zset_type = parts[PART_ZSET_TYPE];
    run->size_change = run->misses = 0;
    run->eventual = parts[PART_EVENTUAL] == Py_True;
    run->awaited = PyDict_CheckExact(parts[PART_AWAITED]) ? parts[PART_AWAITED] : NULL;
    run->ledger = Py_IS_TYPE(parts[PART_LEDGER], ledger_type) ? (Ledger *)parts[PART_LEDGER] : NULL;
    run->slot_states = NULL;
    if (PyByteArray_CheckExact(states) && PyByteArray_GET_SIZE(states) == SLOTS)
        run->slot_states = PyByteArray_AS_STRING(states);
    replies_init(&run->replies, proto, PyLong_AsSsize_t(parts[PART_ROOM]));
    return !PyErr_Occurred();
}

/* Return whether the fast path may run. An empty database has no dicts, and deadlines must fit into 64 bits. */
static inline int usable(const Run *run)
{
    return PyList_GET_SIZE(run->slots) == SLOTS && run->now_ms <= NOW_MS_MAX;
}

/* Return 1 if a write touches a key that a client is blocked on, 0 if not, and -1 on an exception. Multi-key commands
 * check every argument. */
static int has_blocked_clients(const Run *run, const Command *command, const Call *call)
{
    int last = command->run == del || command->run == mset ? call->count - 1 : 1;
    int found = PyDict_Contains(run->awaited, call->key);
    for (int i = 2; !found && i <= last; i++) {
        PyObject *key = bytes_of(&call->argv[i]);
        found = key ? PyDict_Contains(run->awaited, key) : -1;
        Py_XDECREF(key);
    }
    return found;
}

/* Return whether a shard serves the command: raftkv/machine/shards/guard.py would not refuse it. */
static int is_served(const Run *run, const Command *command, const Call *call)
{
    int state = run->slot_states[call->slot];
    int step = command->run == mset ? 2 : command->run == mget || command->run == del || command->run == exists;
    if (state != SLOT_OWNED && (state != SLOT_FROZEN || run->changed))
        return 0;
    for (int i = 1 + step; step && i < call->count; i += step)
        if (slot_of(&call->argv[i]) != call->slot)
            return 0;
    return 1;
}

/* Run a command whose slot is set, and append its reply. */
static inline Outcome run_command(Run *run, const Command *command, Call *call)
{
    Py_ssize_t size = run->replies.size, misses = run->misses;
    Outcome outcome = FALLBACK;
    if (run->slot_states && !is_served(run, command, call))
        return FALLBACK;
    call->key = bytes_of(&call->argv[1]);
    if (!call->key)
        return FAILED;
    if (run->ledger)
        ledger_prefetch(run->ledger, call->key);
    if (run->awaited && command->writes) {
        int awaited = has_blocked_clients(run, command, call);
        if (awaited) {
            Py_DECREF(call->key);
            return awaited < 0 ? FAILED : FALLBACK;
        }
    }
    /* Reserve space first: a command that has changed something must be able to write its short reply. */
    if (replies_reserve(&run->replies, LINE_MAX_BYTES))
        outcome = command->run(run, call);
    Py_DECREF(call->key);
    if (outcome != DONE) {
        run->replies.size = size;
        run->misses = misses;
    }
    return outcome;
}

static PyObject *attribute_of(const char *module, const char *name)
{
    PyObject *imported = PyImport_ImportModule(module);
    PyObject *found = imported ? PyObject_GetAttrString(imported, name) : NULL;
    Py_XDECREF(imported);
    return found;
}

typedef struct {
    PyObject **place;
    const char *text;
} Name;

static int intern_names(const Name *wanted, size_t count)
{
    for (size_t i = 0; i < count; i++)
        if (!(*wanted[i].place = PyUnicode_InternFromString(wanted[i].text)))
            return 0;
    return 1;
}

/* Fill the tables and look up the Python objects that the commands need, once. Return false on an exception. */
static int constants_init(void)
{
    const Name methods[] = {
        {&name_append, "append"},   {&name_appendleft, "appendleft"}, {&name_pop, "pop"},
        {&name_popleft, "popleft"}, {&name_members, "_members"},      {&name_positions, "_positions"},
        {&name_scores, "_scores"},  {&name_add, "add"},               {&name_discard, "discard"},
        {&name_remove, "remove"},   {&name_slice, "slice"},           {&name_counts, "_counts"},
        {&name_blocks, "blocks"},   {&name_sizeof, "__sizeof__"},
    };
    crc16_init();
    return intern_names(methods, sizeof methods / sizeof methods[0]) &&
           (deque_type = attribute_of("collections", "deque")) && commands_init();
}

#endif
