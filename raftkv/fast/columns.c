/* plain_parts.py documents pack_parts() and unpack_parts(). */
#include "columns.h"
#include "containers/iteration.h"
#include "module.h"

PyObject *join_buffers(Buffer *buffers, int count)
{
    Buffer *last = &buffers[count - 1], joined;
    Py_ssize_t before = 0;
    char *to;
    for (Buffer *buffer = buffers; buffer < last; buffer++)
        before += buffer->size;
    if (!extend(last, before))
        return NULL;
    to = PyBytes_AS_STRING(last->bytes);
    memmove(to + before, to, last->size - before);
    for (Buffer *buffer = buffers; buffer < last; buffer++->size = 0)
        if (buffer->size)
            to = store_bytes(to, PyBytes_AS_STRING(buffer->bytes), buffer->size);
    joined = *last;
    *last = (Buffer){0};
    if (joined.size < DOUBLED_BYTES_MAX / 4) /* shrinking a short string that is kept would waste the rest of its block */
        Py_SETREF(joined.bytes, PyBytes_FromStringAndSize(PyBytes_AS_STRING(joined.bytes), joined.size));
    else
        (void)_PyBytes_Resize(&joined.bytes, joined.size);
    return joined.bytes;
}

PyObject *pack_parts(PyObject *Py_UNUSED(module), PyObject *given)
{
    Buffer buffers[2] = {0}, *lengths = buffers, *contents = buffers + 1;
    PyObject *parts = PyObject_GetIter(given), *part, *packed;
    size_t count = 0;
    for (int goes_on = parts && extend(lengths, LENGTH_BYTES); goes_on && (part = PyIter_Next(parts));) {
        Py_buffer view;
        if ((goes_on = !PyObject_GetBuffer(part, &view, PyBUF_SIMPLE))) {
            goes_on = (Py_MAX((size_t)view.len, count + 1) <= UINT32_MAX || damaged("a length does not fit in 32 bits")) &&
                      append_number(lengths, view.len, LENGTH_BYTES) && append(contents, (Element){view.buf, view.len, NULL}) &&
                      (++count % PAUSE_EVERY || pause_loop());
            PyBuffer_Release(&view);
        }
        Py_DECREF(part);
    }
    if ((packed = PyErr_Occurred() ? NULL : join_buffers(buffers, 2)))
        store_little(PyBytes_AS_STRING(packed), count, LENGTH_BYTES);
    Py_XDECREF(parts);
    Py_XDECREF(lengths->bytes);
    Py_XDECREF(contents->bytes);
    return packed;
}

PyObject *unpack_parts(PyObject *Py_UNUSED(module), PyObject *raw)
{
    Element rest;
    Column column;
    Py_ssize_t count = read_element(raw, &rest) ? take_parts(&rest, &column) : -1;
    PyObject *parts = count < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t done = 1; parts && done <= count; done++) {
        PyObject *part = bytes_of_element(column_next(&column, LENGTH_BYTES));
        if (!part || PyList_Append(parts, part) || !(done % PAUSE_EVERY || pause_loop()))
            Py_CLEAR(parts);
        Py_XDECREF(part);
    }
    return parts ? pair_or_null(parts, PyLong_FromSsize_t(PyBytes_GET_SIZE(raw) - rest.size)) : NULL;
}
