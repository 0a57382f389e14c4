/* The search in sorted rows of equal width. sorted_rows.py documents it. */
#include "../module.h"

PyObject *count_rows_below(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *rows;
    const char *key;
    Py_ssize_t start, width, size, low = 0, high;
    if (!PyArg_ParseTuple(args, "Ynny#", &rows, &start, &width, &key, &size))
        return NULL;
    if (start < 0 || width < 1 || size > width)
        return PyErr_Format(PyExc_ValueError, "the key does not fit in a row");
    for (high = (PyByteArray_GET_SIZE(rows) - start) / width; low < high;) {
        Py_ssize_t middle = low + (high - low) / 2;
        if (memcmp(PyByteArray_AS_STRING(rows) + start + middle * width, key, size) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    return PyLong_FromSsize_t(low);
}
