#include "permits.h"
#include "database.h"

PyObject *name_ping;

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

inline int find_grant(PyObject *permit, PyObject *name, Grant *grant)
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

inline int grants(Grant *grant, Py_ssize_t position, Py_ssize_t count, const Arg *word)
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

inline int permits(PyObject *permit, PyObject *name, const Arg *argv, int count)
{
    Grant grant;
    if (!find_grant(permit, name, &grant))
        return 0;
    for (int i = 1; grant.prefixes && i < count; i++)
        if (!grants(&grant, i, count, &argv[i]))
            return 0;
    return 1;
}
