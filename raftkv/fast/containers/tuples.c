/* tuples.py documents the function. */
#include "../module.h"

static PyObject *gather(PyObject *items, const char *positions, Py_ssize_t count)
{
    PyObject *tuple = PyTuple_New(count);
    int may_cycle = 0;
    for (Py_ssize_t i = 0; tuple && i < count; i++) {
        PyObject *item;
        uint32_t position;
        memcpy(&position, positions + i * sizeof position, sizeof position);
        if (!(item = PyList_GetItem(items, position)))
            return (Py_DECREF(tuple), NULL);
        may_cycle |= !PyBytes_CheckExact(item);
        PyTuple_SET_ITEM(tuple, i, Py_NewRef(item));
    }
    if (tuple && !may_cycle)
        PyObject_GC_UnTrack(tuple); /* as the collector would, after visiting every item several times */
    return tuple;
}

PyObject *gather_tuples(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *items, *positions, *offsets, *found;
    if (!PyArg_ParseTuple(args, "O!SO!", &PyList_Type, &items, &positions, &PyList_Type, &offsets))
        return NULL;
    found = PyList_New(0);
    for (Py_ssize_t i = 1; found && i < PyList_GET_SIZE(offsets); i++) {
        Py_ssize_t start = PyLong_AsSsize_t(PyList_GET_ITEM(offsets, i - 1)), end = start < 0 ? -1 : PyLong_AsSsize_t(PyList_GET_ITEM(offsets, i));
        PyObject *tuple = start < 0 || end < start || end > PyBytes_GET_SIZE(positions) / 4
                              ? PyErr_Format(PyExc_ValueError, "an offset is out of range")
                              : gather(items, PyBytes_AS_STRING(positions) + 4 * start, end - start);
        if (!tuple || PyList_Append(found, tuple))
            Py_CLEAR(found);
        Py_XDECREF(tuple);
    }
    return found;
}
