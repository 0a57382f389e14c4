/* The fast path in C. __init__.py describes each function, and plain.py has the Python equivalents.
 *
 * A bug here crashes the process instead of halting it with a reason, and may do so on all replicas at the same entry.
 * Therefore: no state between calls, no unbounded recursion, a bounds check before every read, no allocation sized by a number
 * that a client chose, and anything uncommon is left untouched for Python. */
#include "cold.h"
#include "containers/module.h"
#include "eventual.h"
#include "find_cold.h"
#include "frames.h"
#include "groups.h"
#include "key_table_type.h"
#include "listpacks.h"
#include "numbers.h"
#include "proxy.h"
#include "replies.h"
#include "run.h"
#include "sealed_blocks.h"
#include "sessions.h"
#include "sketches.h"
#include "sockets.h"
#include "values.h"

enum { WINDOW = 16 }; /* the number of commands whose memory is prefetched together */

/* ---------------------------------------------------------------- parse */
static inline int read_size(PyObject *given, Py_ssize_t *size)
{
    *size = PyNumber_AsSsize_t(given, PyExc_OverflowError);
    return *size != -1 || !PyErr_Occurred();
}

static PyObject *read_list(const char **at, const char *end, Py_ssize_t argc_max, Py_ssize_t arg_bytes_max)
{
    const char *p = *at;
    Py_ssize_t count = read_number(&p, end, '*', argc_max);
    PyObject *command;
    /* The shortest argument takes six bytes, so never allocate a list longer than the input could fill. */
    if (count < 1 || count > (end - p) / 6)
        return NULL;
    command = PyList_New(count);
    for (Py_ssize_t i = 0; command && i < count; i++) {
        Arg word;
        PyObject *created = read_arg(&p, end, arg_bytes_max, &word) ? bytes_of(&word) : NULL;
        if (!created)
            Py_CLEAR(command);
        else
            PyList_SET_ITEM(command, i, created);
    }
    if (command)
        *at = p;
    return command;
}

static PyObject *parse(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at, most, argc_max, arg_bytes_max;
    const char *p, *end;
    PyObject *commands;
    if (!has_arguments(nargs, 5, 5) || !read_size(args[1], &at) || !read_size(args[2], &most) ||
        !read_size(args[3], &argc_max) || !read_size(args[4], &arg_bytes_max) ||
        PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    at = Py_MAX(0, Py_MIN(at, data.len));
    p = (const char *)data.buf + at;
    end = (const char *)data.buf + data.len;
    commands = PyList_New(0);
    while (commands && p < end && PyList_GET_SIZE(commands) < most) {
        PyObject *command = read_list(&p, end, argc_max, arg_bytes_max);
        if (!command || PyList_Append(commands, command))
            most = 0;
        Py_XDECREF(command);
    }
    at = commands ? p - (const char *)data.buf : 0;
    PyBuffer_Release(&data);
    if (PyErr_Occurred())
        Py_CLEAR(commands);
    return commands ? pair_or_null(commands, PyLong_FromSsize_t(at)) : NULL;
}

/* ---------------------------------------------------------------- run */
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

static PyObject *run(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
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

static PyObject *run_each(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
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
        return Py_BuildValue("(Nnn)", replies, run.size_change, run.misses);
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
    if (prepare_command(run, &at, end, &one) && at == end && PySet_Contains(scalars, names[one.command - COMMANDS]) > 0)
        outcome = run_one(run, &one);
    PyBuffer_Release(&data);
    return outcome == DONE ? append_new(results, record_request(sessions, &request, &run->replies, proto)) : outcome;
}

static PyObject *run_sessions(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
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

static PyObject *delete_keys(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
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
            (run.expiring_hashes && PyDict_Contains(run.expiring_hashes, name)))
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

static PyObject *key_has_prefix(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 2 || !PyBytes_Check(args[0]) || !PyTuple_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "has_prefix(key, prefixes)");
        return NULL;
    }
    return PyBool_FromLong(matches_prefix(&(Arg){PyBytes_AS_STRING(args[0]), PyBytes_GET_SIZE(args[0])}, args[1]));
}

static PyObject *use_slabs(PyObject *Py_UNUSED(module), PyObject *wanted)
{
    slabs->is_on = wanted == Py_True && sysconf(_SC_PAGESIZE) <= SLAB_BYTES; /* a larger page cannot be returned in part */
    Py_RETURN_NONE;
}

/* ---------------------------------------------------------------- module */
static PyMethodDef FUNCTIONS[] = {
    {"parse", (PyCFunction)(void (*)(void))parse, METH_FASTCALL, NULL},
    {"parse_decimal", (PyCFunction)(void (*)(void))parse_decimal, METH_FASTCALL | METH_KEYWORDS, NULL},
    {"scan", (PyCFunction)(void (*)(void))scan, METH_FASTCALL, NULL},
    {"scan_groups", (PyCFunction)(void (*)(void))scan_groups, METH_FASTCALL, NULL},
    {"split_replies", split_replies, METH_VARARGS, NULL},
    {"split_by_shard", split_by_shard, METH_VARARGS, NULL},
    {"merge_replies", merge_replies, METH_VARARGS, NULL},
    {"advance_replies", advance_replies, METH_VARARGS, NULL},
    {"encode_reply", (PyCFunction)(void (*)(void))encode_reply, METH_FASTCALL, NULL},
    {"decode_scalars", decode_scalars, METH_O, NULL},
    {"run", (PyCFunction)(void (*)(void))run, METH_FASTCALL, NULL},
    {"run_each", (PyCFunction)(void (*)(void))run_each, METH_FASTCALL, NULL},
    {"run_sessions", (PyCFunction)(void (*)(void))run_sessions, METH_FASTCALL, NULL},
    {"read_groups", (PyCFunction)(void (*)(void))read_groups, METH_FASTCALL, NULL},
    {"delete_keys", (PyCFunction)(void (*)(void))delete_keys, METH_FASTCALL, NULL},
    {"has_prefix", (PyCFunction)(void (*)(void))key_has_prefix, METH_FASTCALL, NULL},
    {"find_cold", (PyCFunction)(void (*)(void))find_cold, METH_FASTCALL, NULL},
    {"holds_cold_values", holds_cold_values, METH_O, NULL},
    {"set_lazy_queue", set_lazy_queue, METH_O, NULL},
    {"use_slabs", use_slabs, METH_O, NULL},
    {"key_slot", key_slot, METH_O, NULL},
    {"weigh_key", (PyCFunction)(void (*)(void))weigh_key, METH_FASTCALL, NULL},
    {"weigh", weigh, METH_O, NULL},
    {"capture_strings", capture_strings, METH_VARARGS, NULL},
    {"apply_strings", apply_strings, METH_VARARGS, NULL},
    {"stream_node", stream_node, METH_O, NULL},
    {"seal_entries", seal_entries, METH_VARARGS, NULL},
    {"unseal_entries", unseal_entries, METH_VARARGS, NULL},
    {"read_sockets", read_sockets, METH_VARARGS, NULL},
    {"write_replies", write_replies, METH_VARARGS, NULL},
    {"read_frames", (PyCFunction)(void (*)(void))read_frames, METH_FASTCALL, NULL},
    {"murmur", murmur, METH_VARARGS, NULL},
    {"register_of", register_of, METH_O, NULL},
    {"raise_sketch", (PyCFunction)(void (*)(void))raise_sketch, METH_FASTCALL, NULL},
    {"interleave", (PyCFunction)(void (*)(void))interleave, METH_FASTCALL, NULL},
    {"within_bounds", (PyCFunction)(void (*)(void))within_bounds, METH_FASTCALL, NULL},
    {"decode_score", decode_score, METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_fast", NULL, -1, FUNCTIONS, NULL, NULL, NULL, NULL};

/* Look up the Python objects that only this extension needs, once. */
static int own_constants_init(void)
{
    const Name wanted[] = {
        {&name_decrypt, "decrypt"}, {&name_encrypt, "encrypt"},
        {&name_session, "session"}, {&name_sequence, "sequence"},     {&name_acknowledged, "acknowledged"},
        {&name_ttl_ms, "ttl_ms"},   {&name_used_ms, "used_ms"},       {&name_replies, "replies"},
        {&name_session_run, "RAFT.SESSION RUN"},
    };
    return intern_names(wanted, sizeof wanted / sizeof wanted[0]) && (name_ping = PyBytes_FromString("PING"));
}

static int add_slabs(PyObject *module)
{
    static Slabs own;
    PyObject *capsule = PyCapsule_New(slabs = &own, SLABS_CAPSULE, NULL);
    int added = capsule && !PyModule_AddObjectRef(module, "_slabs", capsule);
    Py_XDECREF(capsule);
    return added;
}

PyMODINIT_FUNC PyInit__fast(void)
{
    PyObject *module;
    if (!constants_init() || !own_constants_init() || !(module = PyModule_Create(&MODULE)))
        return NULL;
    if (!PyModule_AddType(module, &ClientSocketType) && !PyModule_AddType(module, &LedgerType) &&
        !PyModule_AddType(module, &ExpiryIndexType) && !PyModule_AddType(module, &ColdTotalsType) &&
        !PyModule_AddType(module, &ColdValueType) && add_container_types(module) && add_key_table_type(module) &&
        !PyType_Ready(&GarbageType) && add_slabs(module))
        return module;
    Py_DECREF(module);
    return NULL;
}
