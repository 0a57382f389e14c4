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

enum { SCRIPT_KEYS = -1, COUNTED_KEYS = -2, STREAM_KEYS = -3 }; /* as in raftkv/access/permissions.py */

/* What a permit allows one command. */
typedef struct {
    PyObject *prefixes; /* borrowed; NULL for an unrestricted user */
    long step;
    Py_ssize_t keys_after; /* the position of `numkeys` or STREAMS, once it has been seen */
    long long key_count;
} Grant;

/* Return whether the permit has a row for the command, or there is no permit. */
static inline int find_grant(PyObject *permit, PyObject *name, Grant *grant)
{
    PyObject *row;
    int overflow;
    *grant = (Grant){0};
    if (!permit || permit == Py_None)
        return 1;
    row = PyDict_CheckExact(permit) ? PyDict_GetItem(permit, name) : NULL;
    if (!row || !PyTuple_CheckExact(row) || PyTuple_GET_SIZE(row) != 2 || !PyLong_CheckExact(PyTuple_GET_ITEM(row, 0)) ||
        !PyTuple_CheckExact(PyTuple_GET_ITEM(row, 1)))
        return 0;
    grant->step = PyLong_AsLongAndOverflow(PyTuple_GET_ITEM(row, 0), &overflow);
    grant->prefixes = PyTuple_GET_ITEM(row, 1);
    return !overflow && grant->step >= STREAM_KEYS;
}

/* Return whether the argument at `position` of a command with `count` words is allowed. Call this for each position in
 * turn, from 1. */
static inline int grants(Grant *grant, Py_ssize_t position, Py_ssize_t count, const Arg *word)
{
    int is_key;
    if (!grant->prefixes)
        return 1;
    if (grant->step >= 0)
        is_key = grant->step ? (position - 1) % grant->step == 0 : position == 1;
    else if (grant->step == STREAM_KEYS && arg_equals(word, "STREAMS")) {
        if (grant->keys_after) /* one of the two is a name, and only the parser can tell which */
            return 0;
        grant->keys_after = position;
        grant->key_count = (count - position) / 2;
        return 1;
    } else if (grant->step != STREAM_KEYS && position == (grant->step == SCRIPT_KEYS ? 2 : 1)) {
        grant->keys_after = position;
        return number_in(word, &grant->key_count);
    } else
        is_key = grant->keys_after && position - grant->keys_after <= grant->key_count;
    return !is_key || has_prefix(word, grant->prefixes);
}

static inline int permits(PyObject *permit, PyObject *name, const Arg *argv, int count)
{
    Grant grant;
    if (!find_grant(permit, name, &grant))
        return 0;
    for (int i = 1; grant.prefixes && i < count; i++)
        if (!grants(&grant, i, count, &argv[i]))
            return 0;
    return 1;
}

#endif
