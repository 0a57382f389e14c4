#include "prefixes.h"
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

PyObject *key_has_prefix(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (nargs != 2 || !PyBytes_Check(args[0]) || !PyTuple_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "has_prefix(key, prefixes)");
        return NULL;
    }
    return PyBool_FromLong(matches_prefix(&(Arg){PyBytes_AS_STRING(args[0]), PyBytes_GET_SIZE(args[0])}, args[1]));
}
