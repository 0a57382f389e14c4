#include "run.h"
#include "groups.h"
#include "module.h"
#include "prefixes.h"
#include "savepoints.h"
#include "sessions.h"

int read_parts(Run *run, int proto, PyObject *const *parts)
{
    PyObject *changed = parts[PART_CHANGED], *states = parts[PART_SLOT_STATES], *hashes = parts[PART_EXPIRING_HASHES];
    int beyond = 0;
    run->base = parts[PART_BASE] == Py_None ? NULL : parts[PART_BASE];
    run->savepoint = parts[PART_SAVEPOINT] == Py_None ? NULL : parts[PART_SAVEPOINT];
    if (!PyList_CheckExact(parts[PART_SLOTS]) || !Py_IS_TYPE(parts[PART_ORDER], &ExpiryIndexType) ||
        (run->base && !is_slot_list(run->base)) || !are_placed_prefixes(parts[PART_PLACED]) ||
        (run->savepoint && !is_savepoint(run->savepoint))) {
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
    run->expiring_hashes = Py_IS_TYPE(hashes, &KeyTableType) && ((KeyTable *)hashes)->count ? hashes : NULL;
    run->filtered = PyTuple_CheckExact(parts[PART_FILTERED]) ? parts[PART_FILTERED] : NULL;
    run->screens = run->base || run->awaited || run->expiring_hashes || run->filtered;
    run->ledger = Py_IS_TYPE(parts[PART_LEDGER], &LedgerType) ? (Ledger *)parts[PART_LEDGER] : NULL;
    run->needs_objects = run->changed_keys || run->awaited || run->expiring_hashes || run->ledger;
    run->slot_states = NULL;
    if (PyByteArray_CheckExact(states) && PyByteArray_GET_SIZE(states) == SLOTS)
        run->slot_states = PyByteArray_AS_STRING(states);
    run->placed = PyTuple_GET_SIZE(parts[PART_PLACED]) ? parts[PART_PLACED] : NULL;
    replies_init(&run->replies, proto, PyLong_AsSsize_t(parts[PART_ROOM]));
    return !PyErr_Occurred();
}

/* Return 1 if a command names one of `keys`, 0 if not, and -1 on an exception. Multi-key commands check every
 * argument. */
static int names_any(PyObject *keys, const Command *command, const Call *call)
{
    int last = key_step(command) ? call->count - 1 : 1;
    int found = PySequence_Contains(keys, call->key.name.object);
    for (int i = 2; !found && i <= last; i++) {
        PyObject *key = bytes_of(&call->argv[i]);
        found = key ? PySequence_Contains(keys, key) : -1;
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
    int slot = placed_slot(&call->argv[1], call->key.slot, run->placed);
    int state = run->slot_states[slot];
    int step = key_step(command);
    if (state != SLOT_OWNED && (state != SLOT_FROZEN || run->changed))
        return 0;
    for (int i = 1 + step; step && i < call->count; i += step)
        if (placed_slot(&call->argv[i], slot_of(&call->argv[i]), run->placed) != slot)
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

inline Outcome run_command(Run *run, const Command *command, Call *call)
{
    Py_ssize_t size = run->replies.size, misses = run->misses;
    Outcome outcome;
    if (run->slot_states && !is_served(run, command, call))
        return FALLBACK;
    if (!key_open(run, &call->key))
        return FAILED;
    outcome = run->screens ? screen_keys(run, command, call) : DONE;
    if (outcome == DONE && run->savepoint && command->writes)
        outcome = save_keys(run, command, call);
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

/* ---------------------------------------------------------------- many commands */
enum { WINDOW = 16 }; /* the number of commands whose memory is prefetched together */

typedef struct {
    const Command *command;
    Call call;
    Arg argv[ARGS_MAX];
    const char *end;
} Prepared;

/* Parse the command at *at and prefetch its slot's table. Return false if it needs the general path. */
static inline int prepare_command(const Run *run, const char **at, const char *end, Prepared *one)
{
    one->command = read_command(at, end, PY_SSIZE_T_MAX / 16, one->argv, &one->call.count);
    if (!one->command || (one->command->writes && !run->changed) || (one->command->general_if_eventual && run->eventual))
        return 0;
    one->call.argv = one->argv;
    one->call.key = key_of_arg(&one->argv[1]);
    one->end = *at;
    __builtin_prefetch(table_of_key(run, &one->call.key));
    return 1;
}

/* Prefetch the records for a whole window of commands: random keys are not in the CPU cache. */
static inline void prefetch_keys(const Run *run, const Prepared *ready, int count)
{
    for (int i = 0; run->ledger && i < count; i++)
        ledger_prefetch(run->ledger, ready[i].call.key.hash);
    for (int step = 0; count > 1 && step < 3; step++)
        for (int i = 0; i < count; i++)
            keys_prefetch(table_of_key(run, &ready[i].call.key), ready[i].call.key.hash, step);
}

static Outcome run_one(Run *run, Prepared *one) { return run_command(run, one->command, &one->call); }

/* Run commands from *at until one needs the general path, `most` are done, or the replies reach their size limit. */
static Outcome run_pipeline(Run *run, const char **at, const char *end, Py_ssize_t most, Py_ssize_t *done)
{
    Prepared ready[WINDOW];
    Outcome outcome = DONE;
    while (outcome == DONE && *done < most && run->replies.size < run->replies.room) {
        const char *ahead = *at;
        int count = 0;
        while (count < WINDOW && count < most - *done && ahead < end && prepare_command(run, &ahead, end, &ready[count]))
            count++;
        if (!count)
            break;
        prefetch_keys(run, ready, count);
        for (int i = 0; i < count && run->replies.size < run->replies.room; i++) {
            outcome = run_one(run, &ready[i]);
            if (outcome != DONE)
                break;
            *at = ready[i].end;
            ++*done;
        }
    }
    return outcome;
}

/* A position in a list of rows. */
typedef struct {
    Py_ssize_t row, offset;
} Cursor;

/* Prepare a window of commands from the rows, and set `after` to the position behind each. Return their number. */
static int prepare_rows(const Run *run, PyObject *rows, Cursor next, Prepared *ready, Cursor *after)
{
    int count = 0;
    for (; count < WINDOW && next.row < PyList_GET_SIZE(rows); count++) {
        PyObject *row = PyList_GET_ITEM(rows, next.row);
        const char *start, *at;
        if (!PyBytes_CheckExact(row))
            break;
        start = PyBytes_AS_STRING(row);
        at = start + next.offset;
        if (!prepare_command(run, &at, start + PyBytes_GET_SIZE(row), &ready[count]))
            break;
        next = at - start == PyBytes_GET_SIZE(row) ? (Cursor){next.row + 1, 0} : (Cursor){next.row, at - start};
        after[count] = next;
    }
    return count;
}

static Outcome append_new(PyObject *list, PyObject *item)
{
    Outcome outcome = item && !PyList_Append(list, item) ? DONE : FAILED;
    Py_XDECREF(item);
    return outcome;
}

/* Run the rows' commands until one needs the general path, or a row's replies reach their size limit. */
static Outcome run_rows(Run *run, PyObject *rows, PyObject *replies)
{
    Prepared ready[WINDOW];
    Cursor next = {0, 0}, after[WINDOW];
    Outcome outcome = DONE;
    Py_ssize_t done = 0, misses = 0; /* the commands of the current row, and the nil replies of the earlier rows */
    for (int count; outcome == DONE && (count = prepare_rows(run, rows, next, ready, after));) {
        prefetch_keys(run, ready, count);
        for (int i = 0; i < count && outcome == DONE; i++) {
            outcome = run->replies.size < run->replies.room ? run_one(run, &ready[i]) : FALLBACK;
            if (outcome != DONE)
                break;
            next = after[i];
            done++;
            if (next.offset)
                continue;
            outcome = append_new(replies, PyBytes_FromStringAndSize(run->replies.bytes, run->replies.size));
            run->replies.size = done = 0;
            misses = run->misses;
        }
    }
    if (done && run->changed && outcome != FAILED)
        return append_new(replies, Py_BuildValue("(y#nn)", run->replies.bytes, run->replies.size, done, next.offset));
    run->misses = misses; /* an unfinished row of reads runs again from its start */
    return outcome;
}

enum { DATABASE_ARGUMENTS = 1 + PARTS };

/* Initialize `run` from the trailing arguments: the protocol version and the parts of a database. */
static int run_init(Run *run, PyObject *const *args) { return read_parts(run, (int)PyLong_AsLong(args[0]), args + 1); }

PyObject *run(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at, most, done = 0;
    const char *p;
    Outcome outcome = FALLBACK;
    PyObject *result = NULL;
    Run run;
    if (nargs != 3 + DATABASE_ARGUMENTS) {
        PyErr_SetString(PyExc_TypeError, "run(data, at, most, ...)");
        return NULL;
    }
    at = PyLong_AsSsize_t(args[1]);
    most = PyLong_AsSsize_t(args[2]);
    if (!run_init(&run, args + 3) || PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    at = Py_MAX(0, Py_MIN(at, data.len));
    p = (const char *)data.buf + at;
    if (usable(&run))
        outcome = run_pipeline(&run, &p, (const char *)data.buf + data.len, most, &done);
    at = p - (const char *)data.buf;
    PyBuffer_Release(&data);
    if (outcome != FAILED && !PyErr_Occurred())
        result = Py_BuildValue("(nnnny#)", at, done, run.size_change, run.misses, run.replies.bytes, run.replies.size);
    replies_free(&run.replies);
    return result;
}

PyObject *run_each(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *replies;
    Outcome outcome = FALLBACK;
    Run run;
    if (nargs != 1 + DATABASE_ARGUMENTS || !PyList_CheckExact(args[0])) {
        PyErr_SetString(PyExc_TypeError, "run_each(rows, ...)");
        return NULL;
    }
    if (!run_init(&run, args + 1) || !(replies = PyList_New(0)))
        return NULL;
    if (usable(&run))
        outcome = run_rows(&run, args[0], replies);
    replies_free(&run.replies);
    if (outcome != FAILED && !PyErr_Occurred())
        return TUPLE_OF(replies, PyLong_FromSsize_t(run.size_change), PyLong_FromSsize_t(run.misses));
    Py_DECREF(replies);
    return NULL;
}

/* Run a Group if it is a new session request for one of the commands in the set `scalars`, and append its result. */
static Outcome run_session_request(Run *run, const Sessions *sessions, PyObject *scalars, PyObject *group, PyObject *results)
{
    NewRequest request;
    Prepared one;
    Py_buffer data;
    const char *at, *end;
    PyObject *numbers = PyTuple_GET_ITEM(group, FIELD_NUMBERS);
    long long proto;
    Outcome outcome = FALLBACK;
    if (!PyTuple_CheckExact(numbers) || natural_of(PyTuple_GET_ITEM(group, FIELD_KIND)) != GROUP_PLAIN ||
        natural_of(PyTuple_GET_ITEM(group, FIELD_COMMANDS)) != 1 || PyTuple_GET_ITEM(group, FIELD_RUN) == Py_None ||
        !find_new_request(sessions, PyTuple_GET_ITEM(group, FIELD_RUN), &request) ||
        PyObject_GetBuffer(PyTuple_GET_ITEM(group, FIELD_DATA), &data, PyBUF_SIMPLE))
        return FALLBACK;
    proto = PyTuple_GET_SIZE(numbers) ? natural_of(PyTuple_GET_ITEM(numbers, 0)) : 0;
    at = data.buf;
    end = at + data.len;
    run->replies.size = 0;
    if (prepare_command(run, &at, end, &one) && at == end && PySet_Contains(scalars, command_names[one.command - COMMANDS]) > 0)
        outcome = run_one(run, &one);
    PyBuffer_Release(&data);
    return outcome == DONE ? append_new(results, record_request(sessions, &request, &run->replies, proto)) : outcome;
}

PyObject *run_sessions(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *groups, *scalars, *results, *database = NULL;
    Sessions sessions;
    Py_ssize_t at;
    Outcome outcome = DONE;
    Run run;
    if (nargs != 3 + DATABASE_ARGUMENTS || !PyList_CheckExact(groups = args[0]) || !PyTuple_CheckExact(args[2])) {
        PyErr_SetString(PyExc_TypeError, "run_sessions(groups, at, sessions, ...)");
        return NULL;
    }
    at = PyLong_AsSsize_t(args[1]);
    if (PyErr_Occurred() ||
        !PyArg_ParseTuple(args[2], "O!OnO!", &PyDict_Type, &sessions.by_id, &sessions.now_ms, &sessions.replies_max,
                          &PyFrozenSet_Type, &scalars) ||
        !run_init(&run, args + 3) || !(results = PyList_New(0)))
        return NULL;
    for (; outcome == DONE && usable(&run) && at >= 0 && at < PyList_GET_SIZE(groups); at++) {
        PyObject *group = PyList_GET_ITEM(groups, at);
        if (!PyTuple_Check(group) || PyTuple_GET_SIZE(group) != GROUP_FIELDS)
            break;
        database = database ? database : PyTuple_GET_ITEM(group, FIELD_DATABASE);
        if (natural_of(PyTuple_GET_ITEM(group, FIELD_DATABASE)) != natural_of(database))
            break;
        outcome = run_session_request(&run, &sessions, scalars, group, results);
    }
    replies_free(&run.replies);
    if (outcome != FAILED && !PyErr_Occurred())
        return Py_BuildValue("(Nn)", results, run.size_change);
    Py_DECREF(results);
    return NULL;
}

/* Prefetch a window of keys from index `from`. Eviction victims are never in the CPU cache. */
static void prefetch_victims(const Run *run, PyObject *keys, Py_ssize_t from)
{
    Prepared ready[WINDOW];
    int count = 0;
    for (; count < WINDOW && from + count < PyList_GET_SIZE(keys); count++) {
        PyObject *key = PyList_GET_ITEM(keys, from + count);
        if (!PyBytes_CheckExact(key))
            break;
        ready[count].call.key = key_of_bytes(key);
        __builtin_prefetch(table_of_key(run, &ready[count].call.key));
    }
    prefetch_keys(run, ready, count);
}

PyObject *delete_keys(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t done = 0;
    Run run;
    if (nargs != 1 + DATABASE_ARGUMENTS || !PyList_CheckExact(args[0])) {
        PyErr_SetString(PyExc_TypeError, "delete_keys(keys, ...)");
        return NULL;
    }
    if (!run_init(&run, args + 1))
        return NULL;
    for (; usable(&run) && run.changed && done < PyList_GET_SIZE(args[0]); done++) {
        PyObject *name = PyList_GET_ITEM(args[0], done);
        Key key;
        if (!is_string(name) || (run.awaited && PyDict_Contains(run.awaited, name)) ||
            (run.expiring_hashes && PySequence_Contains(run.expiring_hashes, name)))
            break;
        if (done % WINDOW == 0)
            prefetch_victims(&run, args[0], done);
        key = key_of_bytes(name);
        if (keys_find(table_of_key(&run, &key), &key) && drop(&run, &key) != DONE)
            break;
    }
    replies_free(&run.replies);
    return PyErr_Occurred() ? NULL : Py_BuildValue("(nn)", done, run.size_change);
}
