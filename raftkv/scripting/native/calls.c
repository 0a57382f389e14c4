#include "calls.h"
#include "../../fast/attributes.h"
#include "../../fast/containers/table.h"
#include "../../fast/permits.h"
#include "../../fast/run.h"
#include "../../fast/streams.h"

enum { COMMAND_STEPS = 370, ARG_STEPS = 80, ITEM_STEPS = 45, BYTES_PER_STEP = 8, LONG_BYTES = 1024 }; /* as in Python */
enum { ARGUMENT_OVERHEAD_BYTES = 48 }; /* as in raftkv/machine/growth.py */
enum { OPENED_DATABASE, OPENED_PARTS, OPENED_PERMIT, OPENED_METER, OPENED_MEMORY, OPENED_KEYSPACE, OPENED_ITEMS }; /* as in program.py */

static Attribute room_attribute = {.name = "room"}, grown_attribute = {.name = "grown"}, charges_attribute = {.name = "charges"};
static Attribute write_hash_attribute = {.name = "write_hash"};

/* ---------------------------------------------------------------- the database */
/* Return the items of Database._fast_path_args in what `open` returned, or NULL if it returned no database. */
static PyObject *const *parts_of(PyObject *opened)
{
    PyObject *parts = PyTuple_CheckExact(opened) && PyTuple_GET_SIZE(opened) == OPENED_ITEMS
                          ? PyTuple_GET_ITEM(opened, OPENED_PARTS)
                          : NULL;
    return parts && PyTuple_CheckExact(parts) && PyTuple_GET_SIZE(parts) == PARTS ? PySequence_Fast_ITEMS(parts) : NULL;
}

/* Return false on an exception. */
static int read_room(Calls *calls, PyObject *memory)
{
    PyObject *room = memory == Py_None ? NULL : get_attribute(memory, &room_attribute);
    calls->room = room ? PyNumber_AsSsize_t(room, NULL) : PY_SSIZE_T_MAX;
    Py_XDECREF(room);
    return !PyErr_Occurred();
}

static int write_room(const Calls *calls, PyObject *memory)
{
    PyObject *room = memory == Py_None ? NULL : PyLong_FromSsize_t(calls->room);
    if (room)
        (void)set_attribute(memory, &room_attribute, room);
    Py_XDECREF(room);
    return !PyErr_Occurred();
}

/* Do what Keyspace.hash_write does. Return false on an exception. */
static int hash_write(Calls *calls, const Call *call)
{
    if (!calls->has_written) {
        PyObject **before = attribute_in(PyTuple_GET_ITEM(calls->opened, OPENED_KEYSPACE), &write_hash_attribute);
        if (!before)
            return 0;
        calls->write_hash = (uint32_t)PyLong_AsUnsignedLongMask(*before);
        calls->has_written = 1;
    }
    for (int i = 0; i < call->count; i++)
        calls->write_hash = crc32_after(calls->write_hash + 1, call->argv[i].at, call->argv[i].size);
    return 1;
}

static int store_write_hash(const Calls *calls, PyObject *keyspace)
{
    PyObject *hash = PyLong_FromUnsignedLong(calls->write_hash);
    int stored = hash && !set_attribute(keyspace, &write_hash_attribute, hash);
    Py_XDECREF(hash);
    return stored;
}

/* Ask Python for the selected database. If there is none to use, the rest of the run is left to Python, or with
 * False only this command. */
static Outcome attach(Calls *calls)
{
    PyObject *opened = PyObject_CallNoArgs(calls->open);
    PyObject *const *parts = opened ? parts_of(opened) : NULL;
    if (parts && read_parts(&calls->run, 2, parts) && usable(&calls->run) && !calls->run.eventual &&
        read_room(calls, PyTuple_GET_ITEM(opened, OPENED_MEMORY))) {
        calls->opened = opened;
        return DONE;
    }
    if (opened != Py_False)
        calls->open = NULL;
    Py_XDECREF(opened);
    return PyErr_Occurred() ? FAILED : FALLBACK;
}

/* Return a new reference to `total` + `more`, or NULL on an exception. A `total` of NULL counts as 0. */
static PyObject *sum_of(PyObject *total, Py_ssize_t more)
{
    PyObject *added = PyErr_Occurred() ? NULL : PyLong_FromSsize_t(more);
    if (added && total)
        Py_SETREF(added, PyNumber_Add(total, added));
    return added;
}

static int add_to_meter(PyObject *meter, Py_ssize_t bytes)
{
    PyObject *before = get_attribute(meter, &grown_attribute), *after = sum_of(before, bytes);
    int added = after && !set_attribute(meter, &grown_attribute, after);
    Py_XDECREF(before);
    Py_XDECREF(after);
    return added;
}

int detach(Calls *calls)
{
    Run *run = &calls->run;
    PyObject *opened = calls->opened, *result = Py_None;
    if (!opened)
        return 1;
    calls->opened = NULL;
    replies_free(&run->replies);
    if (!PyErr_Occurred() && (run->size_change || (run->changed_keys && PyList_GET_SIZE(run->changed_keys)))) {
        PyObject *change = PyLong_FromSsize_t(run->size_change);
        result = change ? PyObject_CallMethodObjArgs(PyTuple_GET_ITEM(opened, OPENED_DATABASE), name_after, change,
                                                     parts_of(opened)[PART_CHANGED_KEYS], NULL) : NULL;
        Py_XDECREF(change);
        Py_XDECREF(result);
    }
    if (!PyErr_Occurred() && calls->grown && !add_to_meter(PyTuple_GET_ITEM(opened, OPENED_METER), calls->grown))
        result = NULL;
    if (!PyErr_Occurred() && !write_room(calls, PyTuple_GET_ITEM(opened, OPENED_MEMORY)))
        result = NULL;
    if (calls->has_written && !PyErr_Occurred() && !store_write_hash(calls, PyTuple_GET_ITEM(opened, OPENED_KEYSPACE)))
        result = NULL;
    calls->grown = calls->has_written = 0;
    Py_DECREF(opened);
    return result != NULL;
}

/* ---------------------------------------------------------------- commands */
int read_request(lua_State *L, Request *request)
{
    int count = lua.gettop(L);
    size_t bytes = 0;
    if (count < 2 || count > ARGS_MAX)
        return 0;
    for (int i = 0; i < count; i++) {
        int kind = lua.type(L, i + 1);
        size_t size;
        if (kind == LUA_TSTRING)
            request->argv[i].at = lua.tolstring(L, i + 1, &size);
        else {
            double number = kind == LUA_TNUMBER ? lua.tonumber(L, i + 1) : NAN;
            if (!isfinite(number))
                return 0;
            size = (size_t)format_17_digits(request->numbers[i], number);
            request->argv[i].at = request->numbers[i];
        }
        request->argv[i].size = (Py_ssize_t)size;
        bytes += size;
    }
    request->command = command_of(&request->argv[0]);
    request->call = (Call){.argv = request->argv, .count = count};
    request->bytes = (Py_ssize_t)bytes;
    request->steps = (double)(COMMAND_STEPS + ARG_STEPS * count + request->bytes / BYTES_PER_STEP);
    return 1;
}

static int add_number(Buffer *out, char mark, long long number)
{
    char line[LINE_MAX_BYTES];
    return buffer_add(out, line, (size_t)write_number(line, mark, number));
}

static int add_string(Buffer *out, const char *bytes, Py_ssize_t size)
{
    return add_number(out, '$', size) && buffer_add(out, bytes, (size_t)size) && buffer_add(out, "\r\n", 2);
}

/* Move the arguments into `out`, in RESP. XADD copies them together with their headers. */
static int encode_request(Buffer *out, Request *request)
{
    out->size = 0;
    /* With room for all, the buffer does not move. */
    if (!buffer_room(out, (size_t)request->bytes + (LINE_MAX_BYTES + 2) * ARGS_MAX))
        return 0;
    for (Arg *word = request->argv; word < request->argv + request->call.count; word++) {
        (void)add_string(out, word->at, word->size);
        word->at = out->bytes + out->size - 2 - word->size;
    }
    return 1;
}

/* Return the price of a command that may run in C, or NULL. */
static const Price *price_of(const Calls *calls, const Request *request)
{
    const Command *command = request->command;
    int count = request->call.count;
    if (!command || count < command->argc_min || count > command->argc_max || !calls->prices[command - COMMANDS].is_allowed)
        return NULL;
    /* With scores, a handler returns pairs, whose price does not follow from their RESP2 form. */
    return (command->run == zrange || command->run == zrevrange) && count > 4 ? NULL : &calls->prices[command - COMMANDS];
}

/* Return the length of the stream at the key, 0 for anything else, or -1 on an exception. */
static Py_ssize_t stream_length(const Run *run, const Call *call)
{
    const Record *record;
    PyObject *value = peek(run, &call->key, &record) == DONE && record ? record_object(record) : NULL;
    return value && is_stream(value) ? PyObject_Length(value) : PyErr_Occurred() ? -1 : 0;
}

/* Parse the number in the line at *at, and advance *at to the next line. */
static inline long long next_number(const char **at)
{
    const char *p = *at + 1;
    int negative = *p == '-';
    unsigned long long number = 0;
    for (p += negative; *p != '\r'; p++)
        number = number * 10 + (unsigned)(*p - '0');
    *at = p + 2;
    return (long long)(negative ? 0 - number : number);
}

static int add_to_journal(Calls *calls, long cost)
{
    const Replies *replies = &calls->run.replies;
    char line[LINE_MAX_BYTES];
    int size = write_number(line, ':', cost);
    calls->journaled += (size_t)(replies->size + size);
    return buffer_add(&calls->journal, replies->bytes, (size_t)replies->size) &&
           buffer_add(&calls->journal, line, (size_t)size);
}

static inline Py_ssize_t argument_bytes(const Request *request)
{
    return request->bytes + ARGUMENT_OVERHEAD_BYTES * request->call.count;
}

/* Count a command that has run, as GrowthLimit._charge_arguments does. Return false on an exception. */
static int charge(Calls *calls, const Request *request)
{
    PyObject *meter = PyTuple_GET_ITEM(calls->opened, OPENED_METER), *charges, *key, *owned_key, *total;
    Py_ssize_t growth = argument_bytes(request);
    int charged;
    if (meter == Py_None)
        return 1;
    calls->grown += growth;
    if (key_step(request->command))
        return 1;
    charges = get_attribute(meter, &charges_attribute);
    key = charges ? bytes_of(&request->argv[1]) : NULL;
    owned_key = key ? PyTuple_Pack(2, PyTuple_GET_ITEM(calls->opened, OPENED_DATABASE), key) : NULL;
    total = owned_key ? sum_of(PyDict_GetItemWithError(charges, owned_key), growth) : NULL;
    charged = total && !PyDict_SetItem(charges, owned_key, total);
    Py_XDECREF(total);
    Py_XDECREF(owned_key);
    Py_XDECREF(key);
    Py_XDECREF(charges);
    return charged;
}

Outcome execute(Calls *calls, Request *request, Buffer *scratch)
{
    Run *run = &calls->run;
    Call *call = &request->call;
    const Price *price = price_of(calls, request);
    const char *reply;
    Py_ssize_t before = 0, after = 1; /* the lengths of a stream, which only an XADD that trims needs to ask for */
    int trims = price && price->steps_per_change && *call->argv[2].at != '*';
    long cost;
    Outcome outcome = !price ? FALLBACK : calls->opened ? DONE : attach(calls);
    if (outcome != DONE)
        return outcome;
    if ((request->command->writes && (!run->changed || argument_bytes(request) > calls->room)) ||
        !permits(PyTuple_GET_ITEM(calls->opened, OPENED_PERMIT), command_names[request->command - COMMANDS], call->argv, call->count))
        return FALLBACK;
    if (request->command->run == xadd && !encode_request(scratch, request))
        return FALLBACK;
    call->key = key_of_arg(&call->argv[1]);
    run->replies.size = 0;
    if (trims && (before = stream_length(run, call)) < 0)
        return FAILED;
    outcome = run_command(run, request->command, call);
    if (outcome == DONE && trims && (after = stream_length(run, call)) < 0)
        return FAILED;
    if (outcome == DONE) {
        reply = run->replies.bytes;
        cost = price->steps + price->steps_per_arg * call->count + price->steps_per_change * labs(after - before) +
               price->steps_per_item * (*reply == '*' ? (long)next_number(&reply) : 0);
        request->steps += (double)cost;
        if (request->command->writes)
            calls->room -= argument_bytes(request);
        if (!add_to_journal(calls, cost) || (price->takes_space && !charge(calls, request)) ||
            (request->command->writes && !hash_write(calls, call)))
            outcome = FAILED;
    }
    if (outcome == FAILED && !PyErr_Occurred())
        PyErr_NoMemory();
    return PyErr_Occurred() ? FAILED : outcome;
}

/* ---------------------------------------------------------------- commands that run in Python */
enum { FLAT_BYTES_MAX = 64 * 1024 }; /* a longer reply goes through the memory checks of Engine._deliver */

static int add_bulk(Buffer *out, PyObject *reply)
{
    if (!PyBytes_CheckExact(reply))
        return reply == Py_None && out->size < FLAT_BYTES_MAX && add_number(out, '$', -1);
    return out->size + (size_t)PyBytes_GET_SIZE(reply) < FLAT_BYTES_MAX &&
           add_string(out, PyBytes_AS_STRING(reply), PyBytes_GET_SIZE(reply));
}

/* Encode a handler's reply, if it is of a kind that push_reply() takes. */
static int encode_flat(Buffer *out, PyObject *reply)
{
    out->size = 0;
    if (PyLong_CheckExact(reply) || PyBool_Check(reply)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(reply, &overflow);
        return !overflow && add_number(out, ':', number);
    }
    if (PyUnicode_CheckExact(reply))
        return !PyUnicode_CompareWithASCIIString(reply, "OK") && buffer_add(out, "+OK\r\n", 5);
    if (!PyList_CheckExact(reply))
        return add_bulk(out, reply);
    if (!add_number(out, '*', PyList_GET_SIZE(reply)))
        return 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(reply); i++)
        if (!add_bulk(out, PyList_GET_ITEM(reply, i)))
            return 0;
    return 1;
}

Outcome call_handler(Calls *calls, Request *request, Buffer *out)
{
    PyObject *args = PyList_New(request->call.count), *result;
    int is_flat = 0;
    for (int i = 0; args && i < request->call.count; i++) {
        PyObject *word = bytes_of(&request->argv[i]);
        if (word)
            PyList_SET_ITEM(args, i, word);
        else
            Py_CLEAR(args);
    }
    result = args ? PyObject_CallOneArg(calls->handle, args) : NULL;
    Py_XDECREF(args);
    if (result && (!PyTuple_CheckExact(result) || PyTuple_GET_SIZE(result) != 2))
        PyErr_SetString(PyExc_TypeError, "expected the cost and the reply of a command");
    else if (result) {
        request->steps += PyFloat_AsDouble(PyTuple_GET_ITEM(result, 0));
        is_flat = encode_flat(out, PyTuple_GET_ITEM(result, 1));
        calls->journaled += out->size + LINE_MAX_BYTES; /* Python has recorded the reply */
    }
    Py_XDECREF(result);
    return PyErr_Occurred() ? FAILED : is_flat ? DONE : FALLBACK;
}

/* ---------------------------------------------------------------- replies */
/* A reply is RESP2 that this process wrote: a status, an integer, a bulk string, nil or an array of the last two. */

static inline void push_bulk(lua_State *L, const char **at)
{
    long long size = next_number(at);
    if (size < 0)
        lua.pushboolean(L, 0);
    else {
        lua.pushlstring(L, *at, (size_t)size);
        *at += size + 2;
    }
}

/* Push the price of a call whose reply has `bytes` in its strings. Lua checks its memory after a long reply. */
static void push_price(lua_State *L, double steps, long items, long bytes)
{
    lua.pushnumber(L, steps + (double)(items * ITEM_STEPS + bytes / BYTES_PER_STEP));
    if (bytes > LONG_BYTES) {
        lua.pushnumber(L, 0);
        lua.pushnumber(L, TAG_CHARGE);
        lua.pushnumber(L, (double)bytes);
    }
}

static void push_array(lua_State *L, const char *at, double steps)
{
    int count = (int)next_number(&at), nils = 0;
    long bytes = 0;
    const char *ahead = at;
    for (int i = 0; i < count; i++) {
        long long size = next_number(&ahead);
        nils += size < 0;
        bytes += size < 0 ? 0 : size;
        ahead += size < 0 ? 0 : size + 2;
    }
    push_price(L, steps, TABLE_ITEMS + (nils ? nils * NIL_ITEMS + (count - nils) * STRING_ITEMS : count), bytes);
    if (!nils && count <= ROW_MAX) {
        lua.pushnumber(L, 0);
        lua.pushnumber(L, TAG_ROW);
        while (count--)
            push_bulk(L, &at);
        return;
    }
    lua_push_grown_array(L, count);
    for (int i = 1; i <= count; i++) {
        push_bulk(L, &at);
        lua.rawseti(L, -2, i);
    }
}

void push_reply(lua_State *L, const char *at, double steps)
{
    const char *ahead = at;
    if (*at == '*')
        push_array(L, at, steps);
    else if (*at == '$') {
        long size = (long)next_number(&ahead);
        push_price(L, steps, size > LONG_BYTES, size < 0 ? 0 : size);
        push_bulk(L, &at);
    } else if (*at == ':') {
        push_price(L, steps, 0, 0);
        lua.pushnumber(L, (double)next_number(&at));
    } else {
        push_price(L, steps, 0, 0);
        lua.pushlstring(L, at + 1, strcspn(at + 1, "\r"));
        lua.pushnumber(L, TAG_OK);
    }
}
