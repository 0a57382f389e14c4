#include "prefixes.h"
#include "key_table.h"
#include "module.h"

inline int matches_prefix(const Arg *key, PyObject *prefixes)
{
    Py_ssize_t low = 0, high = PyTuple_GET_SIZE(prefixes);
    while (low < high) {
        Py_ssize_t middle = low + (high - low) / 2, size, common, same = 0;
        PyObject *prefix = PyTuple_GET_ITEM(prefixes, middle);
        const char *text;
        if (!PyBytes_CheckExact(prefix))
            return 1;
        text = PyBytes_AS_STRING(prefix);
        size = PyBytes_GET_SIZE(prefix);
        common = Py_MIN(size, key->size);
        while (same < common && key->at[same] == text[same]) /* most keys differ sooner than memcmp() is called */
            same++;
        if (same == size)
            return 1;
        if (same == key->size || (uint8_t)key->at[same] < (uint8_t)text[same])
            high = middle;
        else
            low = middle + 1;
    }
    return 0;
}

inline int are_placed_prefixes(PyObject *placed)
{
    for (Py_ssize_t i = 0; PyTuple_CheckExact(placed) && i < PyTuple_GET_SIZE(placed); i++) {
        PyObject *pair = PyTuple_GET_ITEM(placed, i);
        int beyond;
        if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2 || !PyBytes_CheckExact(PyTuple_GET_ITEM(pair, 0)) ||
            !PyLong_CheckExact(PyTuple_GET_ITEM(pair, 1)) ||
            (unsigned long)PyLong_AsLongAndOverflow(PyTuple_GET_ITEM(pair, 1), &beyond) >= SLOTS)
            return 0;
    }
    return PyTuple_CheckExact(placed);
}

inline int placed_slot(const Arg *key, int slot, PyObject *placed)
{
    for (Py_ssize_t i = 0; placed && i < PyTuple_GET_SIZE(placed); i++) {
        PyObject *pair = PyTuple_GET_ITEM(placed, i), *prefix = PyTuple_GET_ITEM(pair, 0);
        if (PyBytes_GET_SIZE(prefix) <= key->size && !memcmp(key->at, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix)))
            return (int)PyLong_AsLong(PyTuple_GET_ITEM(pair, 1));
    }
    return slot;
}

PyObject *key_has_prefix(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 2 || !PyBytes_Check(args[0]) || !PyTuple_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "has_prefix(key, prefixes)");
        return NULL;
    }
    return PyBool_FromLong(matches_prefix(&(Arg){PyBytes_AS_STRING(args[0]), PyBytes_GET_SIZE(args[0])}, args[1]));
}
