/* Prepares and runs the commands of commands.h, for both extensions: _fast.c and scripting/native/_native.c. */
#ifndef RAFTKV_RUN_H
#define RAFTKV_RUN_H

#include "commands.h"
#include "prefixes.h"

/* The items of Database._fast_path_args. */
enum {
    PART_SLOTS,
    PART_ORDER,
    PART_CHANGED,
    PART_CHANGED_KEYS,
    PART_NOW_MS,
    PART_ROOM,
    PART_EVENTUAL,
    PART_AWAITED,
    PART_LEDGER,
    PART_SLOT_STATES,
    PART_EXPIRING_HASHES,
    PART_FILTERED,
    PART_BASE,
    PARTS,
};

/* Each extension compiles its own copy of these types, but only those of raftkv.fast._fast have instances. */
static PyTypeObject *expiry_index_type = &ExpiryIndexType, *ledger_type = &LedgerType;

/* Initialize `run` from the parts of a database. Return false, with an exception set, if they are something else. */
static int read_parts(Run *run, int proto, PyObject *const *parts)
{
    PyObject *changed = parts[PART_CHANGED], *states = parts[PART_SLOT_STATES], *hashes = parts[PART_EXPIRING_HASHES];
    int beyond = 0;
    run->base = parts[PART_BASE] == Py_None ? NULL : parts[PART_BASE];
    if (!PyList_CheckExact(parts[PART_SLOTS]) || !Py_IS_TYPE(parts[PART_ORDER], expiry_index_type) ||
        (run->base && !is_slot_list(run->base))) {
        PyErr_SetString(PyExc_TypeError, "the arguments are not the parts of a database");
        return 0;
    }
    run->slots = parts[PART_SLOTS];
    run->order = (ExpiryIndex *)parts[PART_ORDER];
    run->changed = NULL;
    if (PyByteArray_CheckExact(changed) && PyByteArray_GET_SIZE(changed) == SLOTS)
        run->changed = PyByteArray_AS_STRING(changed);
    run->changed_keys = PyList_CheckExact(parts[PART_CHANGED_KEYS]) ? parts[PART_CHANGED_KEYS] : NULL;
    run->now_ms = PyLong_AsLongLongAndOverflow(parts[PART_NOW_MS], &beyond);
    if (beyond)
        run->now_ms = NOW_MS_MAX + 1;
    run->size_change = run->misses = 0;
    run->eventual = parts[PART_EVENTUAL] == Py_True;
    run->awaited = PyDict_CheckExact(parts[PART_AWAITED]) ? parts[PART_AWAITED] : NULL;
    run->expiring_hashes = PyDict_CheckExact(hashes) && PyDict_GET_SIZE(hashes) ? hashes : NULL;
    run->filtered = PyTuple_CheckExact(parts[PART_FILTERED]) ? parts[PART_FILTERED] : NULL;
    run->screens = run->base || run->awaited || run->expiring_hashes || run->filtered;
    run->ledger = Py_IS_TYPE(parts[PART_LEDGER], ledger_type) ? (Ledger *)parts[PART_LEDGER] : NULL;
    run->needs_objects = run->changed_keys || run->awaited || run->expiring_hashes || run->ledger;
    run->slot_states = NULL;
    if (PyByteArray_CheckExact(states) && PyByteArray_GET_SIZE(states) == SLOTS)
        run->slot_states = PyByteArray_AS_STRING(states);
    replies_init(&run->replies, proto, PyLong_AsSsize_t(parts[PART_ROOM]));
    return !PyErr_Occurred();
}

/* Return whether the fast path may run. An empty database has no tables, and deadlines must fit into 64 bits. */
static inline int usable(const Run *run)
{
    return PyList_GET_SIZE(run->slots) == SLOTS && run->now_ms <= NOW_MS_MAX;
}

/* Return the distance between the keys among a command's arguments, or 0 if it has only one key. */
static inline int key_step(const Command *command)
{
    return command->run == mset ? 2 : command->run == mget || command->run == del || command->run == exists;
}

/* Return 1 if a command names a key of the dict `keys`, 0 if not, and -1 on an exception. Multi-key commands check every
 * argument. */
static int names_any(PyObject *keys, const Command *command, const Call *call)
{
    int last = key_step(command) ? call->count - 1 : 1;
    int found = PyDict_Contains(keys, call->key.name.object);
    for (int i = 2; !found && i <= last; i++) {
        PyObject *key = bytes_of(&call->argv[i]);
        found = key ? PyDict_Contains(keys, key) : -1;
        Py_XDECREF(key);
    }
    return found;
}

/* Return whether the key filter selects any key of a command. */
static inline int is_filtered(const Run *run, const Command *command, const Call *call)
{
    int step = key_step(command);
    for (int i = 1; i < call->count; i += step ? step : call->count)
        if (matches_prefix(&call->argv[i], run->filtered))
            return 1;
    return 0;
}

/* Return whether a shard serves the command: raftkv/machine/shards/guard.py would not refuse it. */
static int is_served(const Run *run, const Command *command, const Call *call)
{
    int state = run->slot_states[call->key.slot];
    int step = key_step(command);
    if (state != SLOT_OWNED && (state != SLOT_FROZEN || run->changed))
        return 0;
    for (int i = 1 + step; step && i < call->count; i += step)
        if (slot_of(&call->argv[i]) != call->key.slot)
            return 0;
    return 1;
}

/* Return whether a write command may edit a container that the database shares, which only Python can clone.
 * raftkv/store/database/sharing.py defines sharing. */
static int edits_shared_container(const Run *run, const Command *command, const Key *key)
{
    const Record *mine = key_step(command) || command->run == set ? NULL : keys_record(table_of_key(run, key), key);
    const Record *shared = mine && !is_string_value(record_value(mine)) ? keys_record(table_in(run->base, key->slot), key) : NULL;
    return shared && record_object(shared) == record_object(mine);
}

/* Return DONE if a command may run. */
static Outcome screen_keys(const Run *run, const Command *command, const Call *call)
{
    int named = 0;
    if (run->filtered && command->writes && is_filtered(run, command, call))
        return FALLBACK;
    if (run->awaited && command->writes)
        named = names_any(run->awaited, command, call);
    if (run->expiring_hashes && !named)
        named = names_any(run->expiring_hashes, command, call);
    if (named)
        return named < 0 ? FAILED : FALLBACK;
    return run->base && command->writes && edits_shared_container(run, command, &call->key) ? FALLBACK : DONE;
}

/* Run a command whose key is set by key_of_arg(), and append its reply. */
static inline Outcome run_command(Run *run, const Command *command, Call *call)
{
    Py_ssize_t size = run->replies.size, misses = run->misses;
    Outcome outcome;
    if (run->slot_states && !is_served(run, command, call))
        return FALLBACK;
    if (!key_open(run, &call->key))
        return FAILED;
    outcome = run->screens ? screen_keys(run, command, call) : DONE;
    /* Reserve space first: a command that has changed something must be able to write its short reply. */
    if (outcome == DONE)
        outcome = replies_reserve(&run->replies, LINE_MAX_BYTES) ? command->run(run, call) : FALLBACK;
    key_close(&call->key);
    if (outcome != DONE) {
        run->replies.size = size;
        run->misses = misses;
    }
    return outcome;
}

static inline PyObject *attribute_of(const char *module, const char *name)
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
        {&name_append, "append"}, {&name_counts, "_counts"}, {&name_blocks, "blocks"}, {&name_tail, "tail"},
        {&name_sealed, "sealed"},
    };
    hashing_init();
    crc32_init();
    return intern_names(methods, sizeof methods / sizeof methods[0]) && commands_init();
}

#endif
