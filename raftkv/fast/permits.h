/* The fast ACL check for restricted users; plain.py defines a permit. Python checks whatever is not allowed here. */
#ifndef RAFTKV_PERMITS_H
#define RAFTKV_PERMITS_H

#include "commands.h"

static PyObject *name_ping;

static inline int has_prefix(const Arg *key, PyObject *prefixes)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++) {
        PyObject *prefix = PyTuple_GET_ITEM(prefixes, i);
        if (PyBytes_CheckExact(prefix) && PyBytes_GET_SIZE(prefix) <= key->size &&
            !memcmp(key->at, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix)))
            return 1;
    }
    return 0;
}

static inline int permits(PyObject *permit, PyObject *name, const Arg *argv, int count)
{
    PyObject *row;
    long step;
    int overflow;
    if (!permit || permit == Py_None)
        return 1;
    row = PyDict_CheckExact(permit) ? PyDict_GetItem(permit, name) : NULL;
    if (!row || !PyTuple_CheckExact(row) || PyTuple_GET_SIZE(row) != 2 || !PyLong_CheckExact(PyTuple_GET_ITEM(row, 0)) ||
        !PyTuple_CheckExact(PyTuple_GET_ITEM(row, 1)))
        return 0;
    step = PyLong_AsLongAndOverflow(PyTuple_GET_ITEM(row, 0), &overflow);
    if (step < 0 || step > ARGS_MAX)
        return 0;
    for (long i = 1; i < count; i += step ? step : count)
        if (!has_prefix(&argv[i], PyTuple_GET_ITEM(row, 1)))
            return 0;
    return 1;
}

#endif
