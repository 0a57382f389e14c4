/* TS.ADD of a new newest sample that needs nothing but appending: see `tail` in raftkv/store/timeseries/series.py. */
#include "attributes.h"
#include "handlers.h"

enum {
    CHUNK_SAMPLES = 1024,
    TAIL_PARTS = 3, /* timestamps, values, highest timestamp allowed */
};

static LazyClass series_class = {.module = "raftkv.store.timeseries.series", .name = "TimeSeries"};

/* Return whether `timestamp` may be appended to a tail. */
static int fits_tail(PyObject *tail, long long timestamp)
{
    PyObject *newest;
    Py_ssize_t count;
    int fits;
    if (!tail || !PyTuple_CheckExact(tail) || PyTuple_GET_SIZE(tail) != TAIL_PARTS)
        return 0;
    count = PyObject_Size(PyTuple_GET_ITEM(tail, 0));
    if (count < 1 || count >= CHUNK_SAMPLES || !(newest = PySequence_GetItem(PyTuple_GET_ITEM(tail, 0), count - 1)))
        return 0;
    fits = PyLong_AsLongLong(newest) < timestamp && timestamp <= PyLong_AsLongLong(PyTuple_GET_ITEM(tail, 2));
    Py_DECREF(newest);
    return fits && !PyErr_Occurred();
}

/* Append a number to an array, and release the number, which is NULL after an exception. */
static int append_number(PyObject *column, PyObject *number)
{
    PyObject *none = number ? PyObject_CallMethodOneArg(column, name_append, number) : NULL;
    Py_XDECREF(number);
    Py_XDECREF(none);
    return none != NULL;
}

Outcome ts_add(Run *run, const Call *call)
{
    PyObject *series, *tail;
    const Arg *when = &call->argv[2];
    long long timestamp = run->now_ms;
    double value;
    if (!((when->size == 1 && when->at[0] == '*') || number_in(when, &timestamp)) ||
        !plain_decimal(&call->argv[3], &value) || find(run, call, &series) != DONE ||
        !series || !has_class(series, &series_class) || !fits_tail(tail = borrow_attr(series, name_tail), timestamp))
        return PyErr_Occurred() ? FAILED : FALLBACK;
    if (reply_number(run, timestamp) != DONE)
        return FALLBACK;
    if (!append_number(PyTuple_GET_ITEM(tail, 0), PyLong_FromLongLong(timestamp)) ||
        !append_number(PyTuple_GET_ITEM(tail, 1), PyFloat_FromDouble(value)))
        return FAILED;
    note_container_changed(run, call);
    return DONE;
}
