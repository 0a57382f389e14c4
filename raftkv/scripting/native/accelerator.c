/* Runs scripts in a shared Lua state, with redis.call, cjson and cmsgpack in C. __init__.py says why replicas with and
 * without the extension agree, and describes the interface.
 *
 * As with lupa, Lua runs without the GIL. */
#include "../../fast/module.h"
#include "calls.h"
#include "codec.h"
#include "pool.h"

enum {
    STACK_ARGS_MAX = 200, /* as in engine.py */
    PIECE_ITEMS = 256,    /* as in values.py */
    /* Lua allows 200 nested C calls, and the Lua form of a codec needs a few. It alone decides near that limit. */
    FRAMES_MAX = 100,
};

typedef struct {
    PyObject_HEAD
    lua_State *L;               /* the main thread; the Python object that owns the state also owns this object */
    lua_CFunction call_python;  /* lupa's __call metamethod */
    PyThreadState *thread;      /* set while a script runs */
    PyObject *fault[3];         /* the exception of a command, raised once Lua has returned */
    Calls calls;
    Buffer text;                /* scratch space of the codecs and commands */
    size_t shared_bytes, allowance;
} Accelerator;

/* ---------------------------------------------------------------- functions in core.native */
static inline Accelerator *accelerator_of(lua_State *L) { return lua.touserdata(L, LUA_UPVALUE(1)); }

/* Call the Python function in an upvalue with the values on the stack. lua_call would count as one more nested C call
 * than a replica without the extension makes. */
static int call_host(const Accelerator *self, lua_State *L, int upvalue)
{
    lua.pushvalue(L, LUA_UPVALUE(upvalue));
    lua.insert(L, 1);
    return self->call_python(L);
}

/* Upvalues: the accelerator, host.call and host.last_reply. */
static int call_command(lua_State *L)
{
    Accelerator *self = accelerator_of(L);
    Calls *calls = &self->calls;
    Outcome outcome;
    Request request;
    int is_in_python;
    if (!calls->open || calls->journaled >= calls->journal_max || !read_request(L, &request) ||
        !lua.checkstack(L, ROW_MAX + 8))
        return call_host(self, L, 2);

    PyEval_RestoreThread(self->thread);
    outcome = execute(calls, &request, &self->text);
    if ((is_in_python = outcome == FALLBACK))
        outcome = call_handler(calls, &request, &self->text);
    if (outcome == FAILED)
        PyErr_Fetch(&self->fault[0], &self->fault[1], &self->fault[2]);
    PyEval_SaveThread();

    if (outcome == FALLBACK) {
        lua.settop(L, 0);
        lua.pushnumber(L, request.steps);
        return call_host(self, L, 3);
    }
    if (outcome == DONE)
        push_reply(L, is_in_python ? self->text.bytes : calls->run.replies.bytes, request.steps);
    else {
        calls->open = NULL;
        lua.pushnumber(L, 0);
        lua.pushlstring(L, "host", 4);
        lua.pushnumber(L, TAG_ENDED);
    }
    return lua.gettop(L) - request.call.count;
}

static int may_run_codec(const Accelerator *self, lua_State *L)
{
    void *frame[64]; /* larger than a lua_Debug */
    return L == self->L && !lua.getstack(L, FRAMES_MAX, frame) &&
           (size_t)lua.gc(L, LUA_GCCOUNT, 0) * 1024 < self->shared_bytes &&
           lua.checkstack(L, (NESTING_MAX + 2) * SLOTS_PER_LEVEL);
}

/* Takes the worker, its job and the input, and returns them unchanged to decline (lua/version6/core.lua).
 * Upvalues: the accelerator, cjson.null and assert. */
static inline int run_codec(lua_State *L, int (*convert)(Codec *))
{
    Accelerator *self = accelerator_of(L);
    Codec codec = {.L = L, .null = LUA_UPVALUE(2), .buffer = &self->text, .allowance = self->allowance};
    self->text.size = 0;
    if (!may_run_codec(self, L))
        return 3;
    if (!convert(&codec)) {
        /* The script does not pay for the attempt, so the allowance also bounds the work and garbage of attempts. */
        size_t wasted = garbage_of(codec.bytes + self->text.size, codec.items);
        self->allowance -= Py_MIN(wasted, self->allowance);
        lua.settop(L, 3);
        return 3;
    }
    self->allowance -= garbage_of(codec.bytes, codec.items);
    lua.pushvalue(L, LUA_UPVALUE(3));
    lua.pushnumber(L, (double)codec.bytes);
    lua.pushvalue(L, -3);
    return 3;
}

static int call_json_encode(lua_State *L) { return run_codec(L, json_encode); }

static int call_json_decode(lua_State *L) { return run_codec(L, json_decode); }

static int call_msgpack_pack(lua_State *L) { return run_codec(L, msgpack_pack); }

static int call_msgpack_unpack(lua_State *L) { return run_codec(L, msgpack_unpack); }

/* ---------------------------------------------------------------- Lua's own functions */
/* Each has Lua's own function as its first upvalue, and runs that in the same frame for all but the usual argument. */

static int quick_tonumber(lua_State *L)
{
    if (lua.gettop(L) == 1 && lua.type(L, 1) == LUA_TSTRING) {
        size_t size;
        double number;
        const char *text = lua.tolstring(L, 1, &size);
        if (parse_double(text, &number) == text + size) {
            lua.pushnumber(L, number);
            return 1;
        }
    }
    return lua.tocfunction(L, LUA_UPVALUE(1))(L);
}

static int quick_tostring(lua_State *L)
{
    char text[NUMBER_BYTES];
    if (lua.type(L, 1) != LUA_TNUMBER)
        return lua.tocfunction(L, LUA_UPVALUE(1))(L);
    lua.pushlstring(L, text, (size_t)format_14_digits(text, lua.tonumber(L, 1)));
    return 1;
}

/* Further upvalues: the names of the types up to LUA_TFUNCTION, which Lua would hash at each call. */
static int quick_type(lua_State *L)
{
    int type = lua.type(L, 1);
    if (type < LUA_TNIL || type > LUA_TFUNCTION)
        return lua.tocfunction(L, LUA_UPVALUE(1))(L);
    lua.pushvalue(L, LUA_UPVALUE(2 + type));
    return 1;
}

/* Second upvalue: "count". */
static int quick_collectgarbage(lua_State *L)
{
    if (lua.gettop(L) != 1 || !lua.rawequal(L, 1, LUA_UPVALUE(2)))
        return lua.tocfunction(L, LUA_UPVALUE(1))(L);
    lua.pushnumber(L, lua.gc(L, LUA_GCCOUNT, 0) + lua.gc(L, LUA_GCCOUNTB, 0) / 1024.0);
    return 1;
}

/* The main thread's last hook may stay in Lua's table of hooks, because the next one replaces it. */
static int quick_sethook(lua_State *L)
{
    if (!lua.gettop(L)) {
        if (lua.pushthread(L)) {
            lua.sethook(L, NULL, 0, 0);
            return 0;
        }
        lua_pop(L, 1);
    }
    return lua.tocfunction(L, LUA_UPVALUE(1))(L);
}

/* Replace a function of the table at index `table`. `strings` ends with NULL, and gives the further upvalues. */
static void replace(lua_State *L, int table, const char *name, lua_CFunction function, const char *const *strings)
{
    int count = 1;
    lua.getfield(L, table, name);
    for (; strings && *strings; strings++, count++)
        lua.pushlstring(L, *strings, strlen(*strings));
    lua.pushcclosure(L, function, count);
    lua.setfield(L, table, name);
}

/* Called from Lua before the library is loaded, which then knows only the replacements. */
Py_EXPORTED_SYMBOL int raftkv_replace_builtins(lua_State *L)
{
    static const char *const TYPES[] = {"nil", "boolean", "userdata", "number", "string", "table", "function", NULL};
    static const char *const COUNT[] = {"count", NULL};
    replace(L, LUA_GLOBALSINDEX, "tonumber", quick_tonumber, NULL);
    replace(L, LUA_GLOBALSINDEX, "tostring", quick_tostring, NULL);
    replace(L, LUA_GLOBALSINDEX, "type", quick_type, TYPES);
    replace(L, LUA_GLOBALSINDEX, "collectgarbage", quick_collectgarbage, COUNT);
    lua.getfield(L, LUA_GLOBALSINDEX, "debug");
    replace(L, lua.gettop(L), "sethook", quick_sethook, NULL);
    return 0;
}

/* Lua's own unpack counts the values in an int, and writes past its stack if that overflows. */
static int checked_unpack(lua_State *L)
{
    int has_last = lua.type(L, 3) > LUA_TNIL;
    if (lua.type(L, 1) == LUA_TTABLE && lua.isnumber(L, 2) && (!has_last || lua.isnumber(L, 3))) {
        int64_t last = has_last ? (int)lua.tointeger(L, 3) : (int)lua.objlen(L, 1);
        if (last - (int)lua.tointeger(L, 2) >= INT_MAX) { /* pass a range that Lua refuses */
            lua.settop(L, 1);
            lua.pushnumber(L, 1);
            lua.pushnumber(L, INT_MAX / 2);
        }
    }
    return lua.tocfunction(L, LUA_UPVALUE(1))(L);
}

/* For cluster versions 2 and 3, where a check in Lua would change the cost of logged scripts. Takes the address of a
 * Lua thread. */
PyObject *replace_unpack(PyObject *Py_UNUSED(module), PyObject *address)
{
    lua_State *L = PyLong_AsVoidPtr(address);
    if (!L)
        return NULL;
    replace(L, LUA_GLOBALSINDEX, "unpack", checked_unpack, NULL);
    Py_RETURN_NONE;
}

/* ---------------------------------------------------------------- starting a script */
typedef struct {
    int chunk;
    PyObject *function, *const *args;
    Py_ssize_t key_count, count;
} Start;

/* Call host.check_time, which keeps the exception for Engine.run. */
static int must_stop(lua_State *L)
{
    int stops;
    lua.pushvalue(L, LUA_UPVALUE(3));
    stops = !lua.pcall(L, 0, 1, 0) && lua.toboolean(L, -1);
    lua_pop(L, 1);
    return stops;
}

/* Push a table of the size that State.start gives it, and add to `bytes`. Return false if the script must not start. */
static int push_strings(lua_State *L, const Start *start, Py_ssize_t first, Py_ssize_t end, size_t *bytes)
{
    if (start->count <= STACK_ARGS_MAX)
        lua.createtable(L, (int)(end - first), 0);
    else
        lua_push_grown_array(L, (int)(end - first));
    for (Py_ssize_t i = first; i < end; i++) {
        size_t size = (size_t)PyBytes_GET_SIZE(start->args[i]);
        lua.pushlstring(L, PyBytes_AS_STRING(start->args[i]), size);
        lua.rawseti(L, -2, (int)(i - first + 1));
        *bytes += size;
        if ((i + 1) % PIECE_ITEMS == 0 && must_stop(L))
            return 0;
    }
    return 1;
}

/* Takes a Start, and returns core.run_tables and its arguments, or nothing.
 * Upvalues: that function, the compiled chunks and host.check_time. */
static int prepare_start(lua_State *L)
{
    const Start *start = lua.touserdata(L, 1);
    size_t bytes = 0;
    lua.pushvalue(L, LUA_UPVALUE(1));
    lua.rawgeti(L, LUA_UPVALUE(2), start->chunk);
    if (start->function == Py_None)
        lua.pushnil(L);
    else
        lua.pushlstring(L, PyBytes_AS_STRING(start->function), (size_t)PyBytes_GET_SIZE(start->function));
    if (!push_strings(L, start, 0, start->key_count, &bytes) || !push_strings(L, start, start->key_count, start->count, &bytes))
        return 0;
    lua.pushnumber(L, (double)bytes);
    lua.insert(L, -3);
    return 6;
}

/* Called from Lua with Accelerator.address, `core` and the table of compiled chunks. Returns whether it succeeded. */
Py_EXPORTED_SYMBOL int raftkv_install(lua_State *L)
{
    enum { ADDRESS = 1, CORE, CHUNKS, NATIVE, HOST, HOST_CALL };
    static const struct {
        const char *name;
        lua_CFunction function;
    } CODECS[] = {
        {"json_encode", call_json_encode},
        {"json_decode", call_json_decode},
        {"msgpack_pack", call_msgpack_pack},
        {"msgpack_unpack", call_msgpack_unpack},
    };
    Accelerator *self;
    memcpy(&self, lua.tolstring(L, ADDRESS, NULL), sizeof self);
    lua.getfield(L, CORE, "native");
    lua.getfield(L, CORE, "host");
    lua.getfield(L, NATIVE, "call");
    if (lua.type(L, HOST_CALL) != LUA_TUSERDATA || !lua.getmetatable(L, HOST_CALL))
        return 0;
    lua.getfield(L, -1, "__call");
    if (!(self->call_python = lua.tocfunction(L, -1)) || lua.getupvalue(L, -1, 1))
        return 0;

    lua.pushlightuserdata(L, self);
    lua.pushvalue(L, HOST_CALL);
    lua.getfield(L, HOST, "last_reply");
    lua.pushcclosure(L, call_command, 3);
    lua.setfield(L, NATIVE, "call");
    for (size_t i = 0; i < sizeof CODECS / sizeof CODECS[0]; i++) {
        lua.pushlightuserdata(L, self);
        lua.getfield(L, CORE, "null");
        lua.getfield(L, LUA_GLOBALSINDEX, "assert");
        lua.pushcclosure(L, CODECS[i].function, 3);
        lua.setfield(L, NATIVE, CODECS[i].name);
    }

    lua.pushlightuserdata(L, self);
    lua.getfield(L, CORE, "run_tables");
    lua.pushvalue(L, CHUNKS);
    lua.getfield(L, HOST, "check_time");
    lua.pushcclosure(L, prepare_start, 3);
    lua.rawset(L, LUA_REGISTRYINDEX);
    self->L = L;
    pool_install(L);
    lua.pushboolean(L, 1);
    return 1;
}

/* ---------------------------------------------------------------- results */
/* Convert a Lua value as lupa does. With `as_reply`, a number is converted as values.to_integer does. */
static PyObject *to_python(lua_State *L, int index, int as_reply)
{
    switch (lua.type(L, index)) {
    case LUA_TSTRING: {
        size_t size;
        const char *text = lua.tolstring(L, index, &size);
        return PyBytes_FromStringAndSize(text, (Py_ssize_t)size);
    }
    case LUA_TNUMBER: {
        double number = lua.tonumber(L, index);
        if (as_reply || is_integer_below(number, 0x1p63))
            return PyLong_FromLongLong(fabs(number) < 0x1p63 ? (long long)number : LLONG_MIN);
        return PyFloat_FromDouble(number);
    }
    case LUA_TBOOLEAN:
        return PyBool_FromLong(lua.toboolean(L, index));
    default:
        Py_RETURN_NONE;
    }
}

enum { KIND_ARRAY = 1 }; /* as in values.py */

/* Convert the value at *index of a row as values.from_lua does, and advance *index. Return NULL without an exception if
 * it holds a table that is not an array. */
static PyObject *from_row(lua_State *L, int *index)
{
    int at = (*index)++, count;
    PyObject *items;
    if (lua.type(L, at) != LUA_TBOOLEAN)
        return to_python(L, at, 1);
    if (!lua.toboolean(L, at))
        Py_RETURN_NONE;
    if (lua.tonumber(L, at + 1) != KIND_ARRAY)
        return NULL;
    items = PyList_New(count = (int)lua.tonumber(L, at + 2));
    *index += 2;
    for (int i = 0; items && i < count; i++) {
        PyObject *item = from_row(L, index);
        if (item)
            PyList_SET_ITEM(items, i, item);
        else
            Py_CLEAR(items);
    }
    return items;
}

/* Convert the results of core.run_tables, from index `first` to the top of the stack. */
static PyObject *results_of(lua_State *L, int first)
{
    int last = lua.gettop(L), is_list;
    PyObject *results;
    if (first == last)
        return to_python(L, first, 1);
    if (last > first + 1 && lua.tonumber(L, first) == TAG_ROW) { /* a single value may end a row that was sent ahead */
        int index = first + 1;
        if ((results = from_row(L, &index)) || PyErr_Occurred())
            return results;
    }
    is_list = lua.tonumber(L, first) == TAG_LIST;
    first += is_list ? 2 : 0;
    results = is_list ? PyList_New(last - first + 1) : PyTuple_New(last - first + 1);
    for (int i = first; results && i <= last; i++) {
        PyObject *item = to_python(L, i, is_list);
        if (!item)
            Py_CLEAR(results);
        else if (is_list)
            PyList_SET_ITEM(results, i - first, item);
        else
            PyTuple_SET_ITEM(results, i - first, item);
    }
    return results;
}

/* ---------------------------------------------------------------- Accelerator */
enum { ARG_POSITIONS, ARG_ADD, ARG_OPEN, ARG_HANDLE, ARG_PROGRAM, ARG_ARGS, ARG_KEY_COUNT, RUN_ARGS }; /* see __init__.py */
enum { PROGRAM_FUNCTION = 2, PROGRAM_FIELDS };

static int find_chunk(PyObject *const *args)
{
    PyObject *position = Py_XNewRef(PyDict_GetItemWithError(args[ARG_POSITIONS], args[ARG_PROGRAM]));
    int chunk;
    if (!position && !PyErr_Occurred())
        position = PyObject_CallOneArg(args[ARG_ADD], args[ARG_PROGRAM]);
    chunk = position ? (int)PyLong_AsLong(position) : 0;
    Py_XDECREF(position);
    return chunk;
}

/* Return false if the arguments have the wrong types, or on an exception. */
static int read_start(Start *start, PyObject *const *args)
{
    PyObject *program = args[ARG_PROGRAM], *words = args[ARG_ARGS];
    if (!PyDict_CheckExact(args[ARG_POSITIONS]) || !PyList_CheckExact(words) || !PyTuple_Check(program) ||
        PyTuple_GET_SIZE(program) != PROGRAM_FIELDS)
        return 0;
    start->function = PyTuple_GET_ITEM(program, PROGRAM_FUNCTION);
    start->key_count = PyLong_AsSsize_t(args[ARG_KEY_COUNT]);
    start->chunk = PyErr_Occurred() ? 0 : find_chunk(args);
    if (PyErr_Occurred() || (start->function != Py_None && !PyBytes_Check(start->function)))
        return 0;
    start->args = PySequence_Fast_ITEMS(words);
    start->count = PyList_GET_SIZE(words);
    for (Py_ssize_t i = 0; i < start->count; i++)
        if (!PyBytes_Check(start->args[i]))
            return 0;
    return start->key_count >= 0 && start->key_count <= start->count && start->count <= INT_MAX / 2;
}

static PyObject *Accelerator_run(Accelerator *self, PyObject *const *args, Py_ssize_t nargs)
{
    lua_State *L = self->L;
    Calls *calls = &self->calls;
    PyObject *result = NULL;
    Start start;
    int top, status;
    if (nargs != RUN_ARGS || !L || self->thread || !read_start(&start, args)) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "run(positions, add, database, handle, program, args, count), once installed");
        return NULL;
    }
    buffer_reset(&calls->journal);
    calls->journaled = 0;
    calls->open = args[ARG_OPEN];
    calls->handle = args[ARG_HANDLE];
    self->allowance = self->shared_bytes / 2;

    self->thread = PyEval_SaveThread();
    top = lua.gettop(L);
    lua.pushlightuserdata(L, self);
    lua.rawget(L, LUA_REGISTRYINDEX);
    lua.pushlightuserdata(L, &start);
    /* Two calls in turn, so that the script starts as deep in C calls as it does from lupa. */
    status = lua.pcall(L, 1, 6, 0);
    if (!status && lua.type(L, top + 1) != LUA_TNIL)
        status = lua.pcall(L, 5, LUA_MULTRET, 0);
    PyEval_RestoreThread(self->thread);
    self->thread = NULL;

    calls->open = NULL;
    buffer_reset(&self->text);
    if (self->fault[0]) {
        PyErr_Restore(self->fault[0], self->fault[1], self->fault[2]);
        memset(self->fault, 0, sizeof self->fault);
    }
    if (detach(calls) && !PyErr_Occurred()) {
        if (!status)
            result = results_of(L, top + 1);
        else
            PyErr_Format(status == LUA_ERRMEM ? PyExc_MemoryError : PyExc_RuntimeError, "Lua failed: %s",
                         lua.type(L, -1) == LUA_TSTRING ? lua.tolstring(L, -1, NULL) : "no message");
    }
    lua.settop(L, top);
    return result;
}

static PyObject *Accelerator_detach(Accelerator *self, PyObject *Py_UNUSED(nothing))
{
    Buffer *journal = &self->calls.journal;
    Py_ssize_t size = (Py_ssize_t)journal->size;
    journal->size = 0;
    return detach(&self->calls) ? PyBytes_FromStringAndSize(journal->bytes, size) : NULL;
}

static PyObject *Accelerator_leave_commands(Accelerator *self, PyObject *Py_UNUSED(nothing))
{
    self->calls.open = NULL;
    Py_RETURN_NONE;
}

static PyObject *Accelerator_address(Accelerator *self, PyObject *Py_UNUSED(nothing))
{
    return PyBytes_FromStringAndSize((const char *)&self, sizeof self);
}

static PyObject *Accelerator_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    PyObject *costs;
    Py_ssize_t shared_bytes;
    Accelerator *self;
    if (!PyArg_ParseTuple(args, "O!n", &PyDict_Type, &costs, &shared_bytes) ||
        !(self = (Accelerator *)type->tp_alloc(type, 0)))
        return NULL;
    self->shared_bytes = self->calls.journal_max = (size_t)shared_bytes;
    for (int i = 0; i < COMMAND_COUNT && !PyErr_Occurred(); i++) {
        Price *price = &self->calls.prices[i];
        PyObject *cost = PyDict_GetItemWithError(costs, command_names[i]);
        price->is_allowed = cost && PyArg_ParseTuple(cost, "llllp", &price->steps, &price->steps_per_arg,
                                                     &price->steps_per_item, &price->steps_per_change, &price->takes_space);
    }
    if (PyErr_Occurred())
        Py_CLEAR(self);
    return (PyObject *)self;
}

static void Accelerator_dealloc(Accelerator *self)
{
    free(self->calls.journal.bytes);
    free(self->text.bytes);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef ACCELERATOR_METHODS[] = {
    {"run", (PyCFunction)(void (*)(void))Accelerator_run, METH_FASTCALL, NULL},
    {"detach", (PyCFunction)Accelerator_detach, METH_NOARGS, NULL},
    {"leave_commands", (PyCFunction)Accelerator_leave_commands, METH_NOARGS, NULL},
    {"address", (PyCFunction)Accelerator_address, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject AcceleratorType = {
    .ob_base = PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.Accelerator",
    .tp_basicsize = sizeof(Accelerator),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = Accelerator_new,
    .tp_dealloc = (destructor)Accelerator_dealloc,
    .tp_methods = ACCELERATOR_METHODS,
};

/* ---------------------------------------------------------------- scripts of restricted users */
/* Return 1 if the set has the name in upper case, 0 if not, and -1 on an exception. */
static int is_named(PyObject *upper_names, const Arg *name)
{
    PyObject *upper = PyBytes_FromStringAndSize(NULL, name->size);
    int found;
    if (!upper)
        return -1;
    for (Py_ssize_t i = 0; i < name->size; i++)
        PyBytes_AS_STRING(upper)[i] = Py_TOUPPER(name->at[i]);
    found = PySet_Contains(upper_names, upper);
    Py_DECREF(upper);
    return found;
}

/* Consume the command at *at and add it to `out`, after `prefix` if it is named. Return false on an exception. */
static int prefix_command(Buffer *out, const char **at, const char *end, PyObject *upper_names, const Arg *prefix,
                          Py_ssize_t prefix_words)
{
    char line[LINE_MAX_BYTES];
    Py_ssize_t count = read_number(at, end, '*', end - *at);
    const char *words = *at;
    Arg name, word;
    int named, valid = count > 0 && read_arg(at, end, end - *at, &name);
    for (Py_ssize_t i = 1; valid && i < count; i++)
        valid = read_arg(at, end, end - *at, &word);
    if (!valid)
        PyErr_SetString(PyExc_ValueError, "the commands are not canonical");
    if (!valid || (named = is_named(upper_names, &name)) < 0)
        return 0;
    if (!buffer_add(out, line, (size_t)write_number(line, '*', count + named * prefix_words)) ||
        (named && !buffer_add(out, prefix->at, (size_t)prefix->size)) || !buffer_add(out, words, (size_t)(*at - words)))
        PyErr_NoMemory();
    return !PyErr_Occurred();
}

/* Takes (data, names, prefix). Put the words of the encoded command `prefix` before those of each command in `data` whose
 * upper-case name is in `names`. Raise ValueError unless `data` consists of canonical commands. */
PyObject *prefix_commands(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Buffer out = {0};
    const char *at, *end;
    Py_ssize_t words;
    Arg prefix;
    PyObject *result = NULL;
    if (nargs != 3 || !PyBytes_Check(args[0]) || !PyFrozenSet_Check(args[1]) || !PyBytes_Check(args[2])) {
        PyErr_SetString(PyExc_TypeError, "prefix_commands(data, names, prefix)");
        return NULL;
    }
    prefix.at = PyBytes_AS_STRING(args[2]);
    end = prefix.at + PyBytes_GET_SIZE(args[2]);
    if ((words = read_number(&prefix.at, end, '*', ARGS_MAX)) < 1) {
        PyErr_SetString(PyExc_ValueError, "the prefix is not a command");
        return NULL;
    }
    prefix.size = end - prefix.at;
    at = PyBytes_AS_STRING(args[0]);
    end = at + PyBytes_GET_SIZE(args[0]);
    while (at < end && prefix_command(&out, &at, end, args[1], &prefix, words))
        ;
    if (!PyErr_Occurred())
        result = PyBytes_FromStringAndSize(out.bytes, (Py_ssize_t)out.size);
    free(out.bytes);
    return result;
}
