/* Finds the cold values that commands will read, without running them. See plain_find_cold.py. */
#include "cold.h"
#include "database.h"
#include "module.h"

enum { COMMAND_NAME_MAX = 32 };

typedef struct {
    Arg name; /* the command that the other fields describe */
    int declared, certain;
    Py_ssize_t first, last, step;
} KeyRange;

/* Make `range` describe the command `name`. Return false on an exception. */
static int key_range_of(PyObject *ranges, const Arg *name, KeyRange *range)
{
    char upper[COMMAND_NAME_MAX];
    PyObject *key, *declared;
    if (name->size == range->name.size && !memcmp(name->at, range->name.at, name->size))
        return 1;
    range->name = *name;
    range->declared = 0;
    if (name->size > COMMAND_NAME_MAX)
        return 1;
    for (Py_ssize_t i = 0; i < name->size; i++)
        upper[i] = Py_TOUPPER(name->at[i]);
    if (!(key = PyBytes_FromStringAndSize(upper, name->size)))
        return 0;
    declared = PyDict_GetItemWithError(ranges, key);
    Py_DECREF(key);
    if (!declared)
        return !PyErr_Occurred();
    if (!PyTuple_CheckExact(declared) || PyTuple_GET_SIZE(declared) != 4) {
        PyErr_SetString(PyExc_TypeError, "a key range is (first, last, step, certain)");
        return 0;
    }
    range->first = PyLong_AsSsize_t(PyTuple_GET_ITEM(declared, 0));
    range->last = PyLong_AsSsize_t(PyTuple_GET_ITEM(declared, 1));
    range->step = Py_MAX(1, PyLong_AsSsize_t(PyTuple_GET_ITEM(declared, 2)));
    range->certain = PyTuple_GET_ITEM(declared, 3) == Py_True;
    range->declared = 1;
    return !PyErr_Occurred();
}

/* Add the value of `word` to `found` and its bytes to `size`, if it is cold. */
static Outcome note_if_cold(PyObject *slots, const Arg *word, int certain, PyObject *found, Py_ssize_t *size)
{
    const Key key = key_of_arg(word);
    ColdValue *stub = cold_value_of(keys_record(table_in(slots, key.slot), &key));
    PyObject *name;
    int failed;
    if (!stub || !certain)
        return stub ? FALLBACK : DONE;
    *size += (Py_ssize_t)stub->size;
    failed = !(name = bytes_of(word)) || PyDict_SetItem(found, name, (PyObject *)stub);
    Py_XDECREF(name);
    return failed ? FAILED : DONE;
}

/* Examine the command at *at, and advance *at if the outcome is DONE. */
static Outcome examine_command(const char **at, const char *end, PyObject *slots, PyObject *ranges, KeyRange *range,
                               PyObject *found, Py_ssize_t *size)
{
    const char *p = *at, *args;
    Py_ssize_t argc = read_number(&p, end, '*', end - p), last;
    Arg name, word;
    if (argc < 1 || !read_arg(&p, end, end - p, &name))
        return FALLBACK;
    args = p;
    for (Py_ssize_t i = 1; i < argc; i++)
        if (!read_arg(&p, end, end - p, &word))
            return FALLBACK;
    if (!key_range_of(ranges, &name, range))
        return FAILED;
    if (range->declared && range->first < 1)
        return FALLBACK;
    last = !range->declared ? 0 : range->last < 0 ? argc + range->last : Py_MIN(range->last, argc - 1);
    for (Py_ssize_t i = 1; i <= last && read_arg(&args, end, end - args, &word); i++) {
        Outcome outcome = DONE;
        if (i >= range->first && (i - range->first) % range->step == 0)
            outcome = note_if_cold(slots, &word, range->certain, found, size);
        if (outcome != DONE)
            return outcome;
    }
    *at = p;
    return DONE;
}

PyObject *find_cold(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at, room, count = 0, size = 0;
    KeyRange range = {.name = {"", -1}};
    const char *p, *end;
    if (nargs != 6 || !PyList_CheckExact(args[2]) || PyList_GET_SIZE(args[2]) != SLOTS || !PyDict_CheckExact(args[3]) ||
        !PyDict_CheckExact(args[4])) {
        PyErr_SetString(PyExc_TypeError, "find_cold(data, at, slots, ranges, found, room)");
        return NULL;
    }
    at = PyLong_AsSsize_t(args[1]);
    room = PyLong_AsSsize_t(args[5]);
    if (PyErr_Occurred() || PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    p = (const char *)data.buf + Py_MAX(0, Py_MIN(at, data.len));
    end = (const char *)data.buf + data.len;
    while (size < room && examine_command(&p, end, args[2], args[3], &range, args[4], &size) == DONE)
        count++;
    at = p - (const char *)data.buf;
    PyBuffer_Release(&data);
    return PyErr_Occurred() ? NULL : Py_BuildValue("(nnn)", at, count, size);
}
