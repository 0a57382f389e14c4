/* Adds up the counters of count-min sketches. plain_numbers.py documents the function. */
#include "module.h"

enum { COUNTER_BYTES = 4 };

static inline uint32_t little_counter(uint32_t counter) { return PY_LITTLE_ENDIAN ? counter : __builtin_bswap32(counter); }

/* Sums wrap around, so a negative one has high bits too. */
static void add_counters(uint64_t *restrict sums, const char *restrict counters, Py_ssize_t count, uint64_t weight)
{
#pragma GCC unroll 8
    for (Py_ssize_t at = 0; at < count; at++) {
        uint32_t counter;
        memcpy(&counter, counters + at * COUNTER_BYTES, COUNTER_BYTES);
        sums[at] += weight * little_counter(counter);
    }
}

PyObject *sum_counters(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *sources, *result = NULL;
    Py_ssize_t count;
    uint64_t *sums, all_bits = 0;
    if (!PyArg_ParseTuple(args, "nO!", &count, &PyList_Type, &sources))
        return NULL;
    if (!(sums = PyMem_Calloc(count, sizeof *sums)))
        return PyErr_NoMemory();
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(sources) && !PyErr_Occurred(); at++) {
        Py_buffer page;
        int weight;
        if (!PyArg_Parse(PyList_GET_ITEM(sources, at), "(y*i)", &page, &weight))
            break;
        if (page.len == count * COUNTER_BYTES)
            add_counters(sums, page.buf, count, weight);
        else
            PyErr_SetString(PyExc_ValueError, "a source has another number of counters");
        PyBuffer_Release(&page);
    }
    if (!PyErr_Occurred() && (result = PyBytes_FromStringAndSize(NULL, count * COUNTER_BYTES)))
#pragma GCC unroll 8
        for (Py_ssize_t at = 0, stop = count; at < stop; at++) {
            uint32_t counter = little_counter((uint32_t)sums[at]);
            all_bits |= sums[at];
            memcpy(PyBytes_AS_STRING(result) + at * COUNTER_BYTES, &counter, COUNTER_BYTES);
        }
    PyMem_Free(sums);
    if (all_bits > UINT32_MAX)
        Py_SETREF(result, PyErr_Format(PyExc_OverflowError, "a counter is out of range"));
    return result;
}
