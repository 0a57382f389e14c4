/* Takes encoded replies apart again; plain.py defines the results. */
#ifndef RAFTKV_REPLIES_H
#define RAFTKV_REPLIES_H

#include "database.h"

/* Consume the line at *at. Return its type marker and set `text` to the rest, or return 0 if there is no whole line. */
static inline char read_line(const char **at, const char *end, Arg *text)
{
    const char *start = *at, *feed = start < end ? memchr(start, '\n', end - start) : NULL;
    if (!feed || feed - start < 2 || feed[-1] != '\r')
        return 0;
    *text = (Arg){start + 1, feed - start - 2};
    *at = feed + 1;
    return *start;
}

/* Consume `count` RESP2 or RESP3 replies. Return false if there are fewer. */
static int skip_replies(const char **at, const char *end, long long count)
{
    for (; count > 0; count--) {
        Arg text;
        long long size;
        char mark = count <= end - *at ? read_line(at, end, &text) : 0;
        int is_string = mark == '$' || mark == '=' || mark == '!';
        if (!mark)
            return 0;
        if (!is_string && mark != '*' && mark != '~' && mark != '>' && mark != '%')
            continue;
        if (!number_in(&text, &size) || (size >= 0 && size > end - *at - 2 * is_string))
            return 0;
        if (size >= 0 && is_string)
            *at += size + 2;
        else if (size > 0)
            count += mark == '%' ? 2 * size : size;
    }
    return 1;
}

static PyObject *split_replies(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data;
    PyObject *counts, *parts;
    const char *p, *end;
    if (!PyArg_ParseTuple(args, "y*O!", &data, &PyList_Type, &counts))
        return NULL;
    p = data.buf;
    end = p + data.len;
    parts = PyList_New(0);
    for (Py_ssize_t i = 0; parts && i < PyList_GET_SIZE(counts); i++) {
        const char *start = p;
        Py_ssize_t count = PyLong_AsSsize_t(PyList_GET_ITEM(counts, i));
        PyObject *part = !PyErr_Occurred() && skip_replies(&p, end, count) ? PyBytes_FromStringAndSize(start, p - start) : NULL;
        if (!part || PyList_Append(parts, part))
            Py_CLEAR(parts);
        Py_XDECREF(part);
    }
    if (p < end)
        Py_CLEAR(parts);
    PyBuffer_Release(&data);
    return parts || PyErr_Occurred() ? parts : Py_NewRef(Py_None);
}

/* Consume one RESP2 reply that is neither an array nor an error, and return its value. NULL for anything else. */
static PyObject *read_scalar(const char **at, const char *end)
{
    Arg text;
    const char *start = *at;
    char digits[LINE_MAX_BYTES], mark = read_line(at, end, &text);
    PyObject *value;
    if (mark == '+') {
        value = PyUnicode_FromStringAndSize(text.at, text.size);
        if (value)
            PyUnicode_InternInPlace(&value); /* the encoder recognizes OK by identity */
        return value;
    }
    if (mark == ':' && text.size < LINE_MAX_BYTES) {
        memcpy(digits, text.at, text.size);
        digits[text.size] = 0;
        return PyLong_FromString(digits, NULL, 10);
    }
    if (mark != '$')
        return NULL;
    if (text.size == 2 && !memcmp(text.at, "-1", 2))
        Py_RETURN_NONE;
    *at = start;
    return read_arg(at, end, end - start, &text) ? bytes_of(&text) : NULL;
}

static PyObject *decode_scalars(PyObject *Py_UNUSED(module), PyObject *replies)
{
    Py_buffer data;
    const char *p, *end;
    PyObject *values;
    if (PyObject_GetBuffer(replies, &data, PyBUF_SIMPLE))
        return NULL;
    p = data.buf;
    end = p + data.len;
    values = PyList_New(0);
    while (values && p < end) {
        PyObject *value = read_scalar(&p, end);
        if (!value || PyList_Append(values, value))
            Py_CLEAR(values);
        Py_XDECREF(value);
    }
    PyBuffer_Release(&data);
    if (!values && !PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "a reply is not a string, an integer or nil");
    return values;
}

#endif
