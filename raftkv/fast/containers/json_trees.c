/* Adds values to a parsed JSON document and takes them out. json_trees.py documents the functions and the sizes, which
 * are replicated state. */
#include "../module.h"
#include "iteration.h"

typedef struct {
    PyObject *names, *uses;
    size_t size, strings, visited;
} Tally;

static inline int is_container(PyObject *value) { return PyDict_CheckExact(value) || PyList_CheckExact(value); }

static inline size_t json_block(size_t size) { return (size + 15) & ~(size_t)15; }

static size_t json_dict_bytes(size_t count)
{
    size_t slots = 1;
    if (count <= 5)
        return count ? 192 : 64;
    while (slots <= (3 * count - 1) / 2)
        slots *= 2;
    return 96 + slots * (slots <= 1 << 7 ? 1 : slots <= 1 << 15 ? 2 : 4) + 16 * (2 * slots / 3);
}

static size_t json_shallow_size(PyObject *value)
{
    if (PyUnicode_CheckExact(value)) {
        size_t length = PyUnicode_GET_LENGTH(value);
        if (PyUnicode_IS_ASCII(value))
            return length > 1 ? json_block(49 + length) : 0;
        return json_block(72 + (length + 1) * PyUnicode_KIND(value));
    }
    if (PyLong_CheckExact(value)) {
        int overflows;
        long number = PyLong_AsLongAndOverflow(value, &overflows);
        return !overflows && -5 <= number && number <= 256 ? 0 : 32;
    }
    if (PyDict_CheckExact(value))
        return json_dict_bytes(PyDict_GET_SIZE(value));
    if (PyList_CheckExact(value))
        return 64 + json_block(8 * PyList_GET_SIZE(value));
    return PyFloat_CheckExact(value) ? 32 : 0;
}

/* Return false on an exception. */
static int tally_value(Tally *tally, PyObject *value)
{
    tally->size += json_shallow_size(value);
    tally->strings += PyUnicode_CheckExact(value) && PyUnicode_GET_LENGTH(value) > 1;
    return ++tally->visited % PAUSE_EVERY || pause_loop();
}

/* Count one use of a name more or less. Return false on an exception. */
static int tally_name(Tally *tally, PyObject *name, int change)
{
    PyObject *known = PyDict_GetItemWithError(tally->uses, name), *number;
    Py_ssize_t before = known ? PyLong_AsSsize_t(known) : 0;
    int is_stored;
    if (PyErr_Occurred())
        return 0;
    if (before <= 0 || before + change == 0)
        tally->size += json_shallow_size(name);
    if (change < 0 && before <= 1)
        return !PyDict_DelItem(tally->names, name) && !PyDict_DelItem(tally->uses, name);
    number = PyLong_FromSize_t((size_t)before + change);
    is_stored = number && !PyDict_SetItem(tally->uses, name, number);
    Py_XDECREF(number);
    return is_stored;
}

static PyObject *adopt_value(Tally *tally, PyObject *value);

static PyObject *adopt_members(Tally *tally, PyObject *object)
{
    PyObject *copy = PyDict_New(), *name, *item;
    for (Py_ssize_t at = 0; copy && PyDict_Next(object, &at, &name, &item);) {
        PyObject *shared = Py_XNewRef(PyDict_SetDefault(tally->names, name, name));
        item = shared && tally_name(tally, shared, 1) ? adopt_value(tally, item) : NULL;
        if (!item || PyDict_SetItem(copy, shared, item))
            Py_CLEAR(copy);
        Py_XDECREF(shared);
        Py_XDECREF(item);
    }
    return copy;
}

static PyObject *adopt_items(Tally *tally, PyObject *array)
{
    PyObject *copy = PyList_GetSlice(array, 0, PY_SSIZE_T_MAX); /* it has no spare capacity */
    for (Py_ssize_t at = 0; copy && at < PyList_GET_SIZE(copy); at++) {
        PyObject *item = adopt_value(tally, PyList_GET_ITEM(copy, at));
        if (!item || PyList_SetItem(copy, at, item))
            Py_CLEAR(copy);
    }
    return copy;
}

static PyObject *adopt_value(Tally *tally, PyObject *value)
{
    PyObject *copy;
    if (!tally_value(tally, value))
        return NULL;
    if (PyUnicode_CheckExact(value) && PyUnicode_GET_LENGTH(value) == 1)
        return PyUnicode_FromOrdinal((int)PyUnicode_READ_CHAR(value, 0)); /* the shared object */
    if (!is_container(value))
        return Py_NewRef(value);
    if (Py_EnterRecursiveCall(" in a JSON document"))
        return NULL;
    copy = PyDict_CheckExact(value) ? adopt_members(tally, value) : adopt_items(tally, value);
    Py_LeaveRecursiveCall();
    return copy;
}

/* Return false on an exception. */
static int release_value(Tally *tally, PyObject *value)
{
    PyObject *name, *item;
    int is_done = 1;
    if (!tally_value(tally, value) || Py_EnterRecursiveCall(" in a JSON document"))
        return 0;
    if (PyDict_CheckExact(value))
        for (Py_ssize_t at = 0; is_done && PyDict_Next(value, &at, &name, &item);)
            is_done = tally_name(tally, name, -1) && release_value(tally, item);
    else if (PyList_CheckExact(value))
        for (Py_ssize_t at = 0; is_done && at < PyList_GET_SIZE(value); at++)
            is_done = release_value(tally, PyList_GET_ITEM(value, at));
    Py_LeaveRecursiveCall();
    return is_done;
}

static PyObject *copy_container(size_t *visited, PyObject *value)
{
    PyObject *copy, *name, *item;
    Py_ssize_t at = 0;
    if ((++*visited % PAUSE_EVERY == 0 && !pause_loop()) || Py_EnterRecursiveCall(" in a JSON document"))
        return NULL;
    if (PyList_CheckExact(value)) {
        for (copy = PyList_GetSlice(value, 0, PY_SSIZE_T_MAX); copy && at < PyList_GET_SIZE(copy); at++)
            if (is_container(item = PyList_GET_ITEM(copy, at)) && (!(item = copy_container(visited, item)) || PyList_SetItem(copy, at, item)))
                Py_CLEAR(copy);
    } else {
        for (copy = PyDict_Copy(value); copy && PyDict_Next(value, &at, &name, &item);) {
            if (!is_container(item))
                continue;
            if (!(item = copy_container(visited, item)) || PyDict_SetItem(copy, name, item))
                Py_CLEAR(copy);
            Py_XDECREF(item);
        }
    }
    Py_LeaveRecursiveCall();
    return copy;
}

PyObject *copy_json(PyObject *Py_UNUSED(module), PyObject *value)
{
    size_t visited = 0;
    return is_container(value) ? copy_container(&visited, value) : Py_NewRef(value);
}

PyObject *adopt_json(PyObject *Py_UNUSED(module), PyObject *args)
{
    Tally tally = {0};
    PyObject *value;
    if (!PyArg_ParseTuple(args, "OO!O!", &value, &PyDict_Type, &tally.names, &PyDict_Type, &tally.uses) || !(value = adopt_value(&tally, value)))
        return NULL;
    return Py_BuildValue("Nnn", value, (Py_ssize_t)tally.size, (Py_ssize_t)tally.strings);
}

PyObject *release_json(PyObject *Py_UNUSED(module), PyObject *args)
{
    Tally tally = {0};
    PyObject *value;
    if (!PyArg_ParseTuple(args, "OO!O!", &value, &PyDict_Type, &tally.names, &PyDict_Type, &tally.uses) || !release_value(&tally, value))
        return NULL;
    return Py_BuildValue("nn", (Py_ssize_t)tally.size, (Py_ssize_t)tally.strings);
}
