/* Operations on the bytes of one value that Python cannot do quickly. */
#ifndef RAFTKV_VALUES_H
#define RAFTKV_VALUES_H

#include <Python.h>
#include <stdint.h>

/* ---------------------------------------------------------------- patch */
/* Return the string at a key, ready to be written to and at least `size` bytes long. If the dict holds the only
 * reference, the string is changed in place, as CPython does with bytes under construction. A string with another
 * reference (a pending reply, a set member) is copied. */
static PyObject *writable_string(PyObject *dict, PyObject *key, Py_ssize_t size)
{
    PyObject *value = PyDict_GetItemWithError(dict, key), *created;
    if (!value || !PyBytes_CheckExact(value)) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "there is no string at this key");
        return NULL;
    }
    if (Py_REFCNT(value) == 1 && PyBytes_GET_SIZE(value) >= size)
        return value;
    /* Call bytes(n): it gets zero pages from the system, which cost nothing until they are touched. */
    created = PyObject_CallFunction((PyObject *)&PyBytes_Type, "n", Py_MAX(size, PyBytes_GET_SIZE(value)));
    if (!created)
        return NULL;
    memcpy(PyBytes_AS_STRING(created), PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value));
    size = PyDict_SetItem(dict, key, created);
    Py_DECREF(created);
    return size ? NULL : created;
}

static PyObject *patch(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *dict, *key, *parts, *value;
    Py_ssize_t size;
    if (!PyArg_ParseTuple(args, "O!SnO!", &PyDict_Type, &dict, &key, &size, &PyList_Type, &parts))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(parts); i++) {
        Py_ssize_t at, length;
        const char *bytes;
        if (!PyArg_ParseTuple(PyList_GET_ITEM(parts, i), "ny#", &at, &bytes, &length))
            return NULL;
        if (at < 0 || at > size || length > size - at) {
            PyErr_SetString(PyExc_ValueError, "a part does not fit");
            return NULL;
        }
    }
    value = writable_string(dict, key, size);
    if (!value)
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(parts); i++) {
        Py_ssize_t at, length;
        const char *bytes;
        if (!PyArg_ParseTuple(PyList_GET_ITEM(parts, i), "ny#", &at, &bytes, &length))
            return NULL;
        memcpy(PyBytes_AS_STRING(value) + at, bytes, length);
    }
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wdeprecated-declarations" /* once ob_shash is removed, there is no cached hash to reset */
    ((PyBytesObject *)value)->ob_shash = -1;
#pragma GCC diagnostic pop
    return PyLong_FromSsize_t(PyBytes_GET_SIZE(value));
}

/* ---------------------------------------------------------------- hash */
/* MurmurHash64A, by Austin Appleby (public domain). Words are little-endian. */
static uint64_t word_at(const unsigned char *at, Py_ssize_t size)
{
    uint64_t word = 0;
    while (size--)
        word = word << 8 | at[size];
    return word;
}

static inline uint64_t murmur_of(const unsigned char *at, Py_ssize_t size, uint64_t seed)
{
    const uint64_t factor = 0xc6a4a7935bd1e995;
    uint64_t word, hash = seed ^ (uint64_t)size * factor;
    for (; size >= 8; at += 8, size -= 8) {
        word = word_at(at, 8) * factor;
        hash = (hash ^ (word ^ word >> 47) * factor) * factor;
    }
    if (size)
        hash = (hash ^ word_at(at, size)) * factor;
    hash = (hash ^ hash >> 47) * factor;
    return hash ^ hash >> 47;
}

static PyObject *murmur(PyObject *Py_UNUSED(module), PyObject *args)
{
    const unsigned char *at;
    Py_ssize_t size;
    unsigned long long seed;
    if (!PyArg_ParseTuple(args, "y#K", &at, &size, &seed))
        return NULL;
    return PyLong_FromUnsignedLongLong(murmur_of(at, size, seed));
}

/* ---------------------------------------------------------------- locate */
static PyObject *locate(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer runs;
    Py_ssize_t start, wanted, before, at, found = -1, first = 0;
    if (!PyArg_ParseTuple(args, "y*nn", &runs, &start, &wanted))
        return NULL;
    for (before = at = start; at >= 0 && at < runs.len;) {
        const unsigned char *code = (const unsigned char *)runs.buf + at;
        Py_ssize_t size = code[0] >> 6 == 1 ? 2 : 1, width;
        if (at + size > runs.len)
            break;
        width = size == 2 ? (code[0] & 63) << 8 | code[1] : code[0] & (code[0] & 0x80 ? 3 : 63);
        if (wanted <= first + width) {
            found = at;
            break;
        }
        before = at;
        at += size;
        first += width + 1;
    }
    PyBuffer_Release(&runs);
    return Py_BuildValue("nnn", before, found, first);
}

#endif
