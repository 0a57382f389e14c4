#include "replies.h"
#include "containers/iteration.h"
#include "database.h"
#include "decimals.h"
#include "module.h"

inline char read_line(const char **at, const char *end, Arg *text)
{
    const char *start = *at, *feed = start < end ? memchr(start, '\n', end - start) : NULL;
    if (!feed || feed - start < 2 || feed[-1] != '\r')
        return 0;
    *text = (Arg){start + 1, feed - start - 2};
    *at = feed + 1;
    return *start;
}

int skip_replies(const char **at, const char *end, long long count)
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

PyObject *split_replies(PyObject *Py_UNUSED(module), PyObject *args)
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

PyObject *total_length(PyObject *Py_UNUSED(module), PyObject *items)
{
    long long total = 0;
    if (!PyList_Check(items))
        return PyErr_Format(PyExc_TypeError, "expected a list");
    for (Py_ssize_t i = 0; total >= 0 && i < PyList_GET_SIZE(items); i++) {
        PyObject *item = PyList_GET_ITEM(items, i);
        total = PyBytes_CheckExact(item) ? total + PyBytes_GET_SIZE(item) : -1;
    }
    return PyLong_FromLongLong(total);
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

PyObject *decode_scalars(PyObject *Py_UNUSED(module), PyObject *replies)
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

/* ---------------------------------------------------------------- encoding */
enum { SHAPE_SET, SHAPE_PUSH, SHAPE_PAIRS, SHAPE_NAMED_PAIRS, SHAPE_NIL_ARRAY, SHAPE_COORDINATE, SHAPES }; /* as in encoder.py */
enum { REPLY_DEPTH_MAX = 16, SHORT_REPLY_BYTES = 256 * 1024 }; /* longer replies are encoded in steps, for other threads */

/* None of these functions runs Python code, so borrowed references stay valid. They return false to decline. */
static int put_reply(Replies *out, PyObject *shapes, PyObject *value, int depth);

static int put_items(Replies *out, PyObject *shapes, PyObject *sequence, int depth)
{
    for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(sequence); i++)
        if (!put_reply(out, shapes, PySequence_Fast_GET_ITEM(sequence, i), depth + 1))
            return 0;
    return 1;
}

static int put_array(Replies *out, PyObject *shapes, char mark, PyObject *sequence, int depth)
{
    return put_number(out, mark, PySequence_Fast_GET_SIZE(sequence)) && put_items(out, shapes, sequence, depth);
}

/* Write a list of pairs as a flat array in RESP2, and as a map in RESP3. */
static int put_flat_pairs(Replies *out, PyObject *shapes, PyObject *pairs, int depth)
{
    Py_ssize_t count = PyList_GET_SIZE(pairs);
    if (!(out->proto == 3 ? put_number(out, '%', count) : put_number(out, '*', 2 * count)))
        return 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *pair = PyList_GET_ITEM(pairs, i);
        if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2 || !put_items(out, shapes, pair, depth))
            return 0;
    }
    return 1;
}

static int put_map(Replies *out, PyObject *shapes, PyObject *map, int depth)
{
    PyObject *name, *value;
    Py_ssize_t at = 0, count = PyDict_GET_SIZE(map);
    if (!(out->proto == 3 ? put_number(out, '%', count) : put_number(out, '*', 2 * count)))
        return 0;
    while (PyDict_Next(map, &at, &name, &value))
        if (!put_reply(out, shapes, name, depth + 1) || !put_reply(out, shapes, value, depth + 1))
            return 0;
    return 1;
}

static int put_status(Replies *out, PyObject *status)
{
    const char *text = PyUnicode_DATA(status);
    Py_ssize_t size = PyUnicode_GET_LENGTH(status);
    return PyUnicode_IS_COMPACT_ASCII(status) && !memchr(text, '\r', size) && !memchr(text, '\n', size) &&
           put_text(out, "+", 1) && put_text(out, text, size) && put_text(out, "\r\n", 2);
}

static int put_coordinate(Replies *out, double degrees)
{
    char plain[DECIMAL_TEXT_BYTES], *text;
    Py_ssize_t size = format_degrees(plain, degrees);
    int done = 0;
    if (size)
        return put_double_text(out, plain, size);
    text = PyOS_double_to_string(degrees, 'f', 17, 0, NULL);
    if (text && isfinite(degrees) && (size = (Py_ssize_t)strlen(text))) {
        const char *start = text;
        while (text[size - 1] == '0')
            size--;
        size -= text[size - 1] == '.';
        if (size == 2 && !memcmp(text, "-0", 2))
            start++, size--;
        done = put_double_text(out, start, size);
    }
    PyMem_Free(text);
    return done;
}

/* Write an instance of one of the classes in `shapes`. */
static int put_shaped(Replies *out, PyObject *shapes, PyObject *value, int depth)
{
    int shape = 0, resp3 = out->proto == 3;
    while (shape < SHAPES && PyTuple_GET_ITEM(shapes, shape) != (PyObject *)Py_TYPE(value))
        shape++;
    if (shape == SHAPE_NIL_ARRAY)
        return resp3 ? put_nil(out) : put_number(out, '*', -1);
    if (shape == SHAPE_COORDINATE)
        return PyFloat_Check(value) && put_coordinate(out, PyFloat_AS_DOUBLE(value));
    if (shape == SHAPES || !PyList_Check(value))
        return 0;
    if (shape == (resp3 ? SHAPE_NAMED_PAIRS : SHAPE_PAIRS))
        return put_flat_pairs(out, shapes, value, depth);
    return put_array(out, shapes, resp3 && shape == SHAPE_SET ? '~' : resp3 && shape == SHAPE_PUSH ? '>' : '*', value, depth);
}

static int put_reply(Replies *out, PyObject *shapes, PyObject *value, int depth)
{
    if (PyBytes_CheckExact(value))
        return put_bulk(out, value);
    if (PyLong_CheckExact(value)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(value, &overflow);
        return !overflow && put_number(out, ':', number);
    }
    if (value == Py_None)
        return put_nil(out);
    if (PyUnicode_CheckExact(value))
        return put_status(out, value);
    if (PyFloat_CheckExact(value))
        return put_score(out, PyFloat_AS_DOUBLE(value));
    if (PyBool_Check(value))
        return out->proto == 3 ? put_text(out, value == Py_True ? "#t\r\n" : "#f\r\n", 4) : put_number(out, ':', value == Py_True);
    if (depth == REPLY_DEPTH_MAX)
        return 0;
    if (PyList_CheckExact(value) || PyTuple_CheckExact(value))
        return put_array(out, shapes, '*', value, depth);
    return PyDict_CheckExact(value) ? put_map(out, shapes, value, depth) : put_shaped(out, shapes, value, depth);
}

PyObject *encode_reply(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Replies out;
    long proto;
    long long room;
    int overflow, fits;
    PyObject *result;
    if (nargs != 4 || !PyTuple_CheckExact(args[0]) || PyTuple_GET_SIZE(args[0]) != SHAPES) {
        PyErr_SetString(PyExc_TypeError, "encode_reply(shapes, value, proto, room)");
        return NULL;
    }
    proto = PyLong_AsLong(args[2]);
    room = PyErr_Occurred() ? 0 : PyLong_AsLongLongAndOverflow(args[3], &overflow);
    if (PyErr_Occurred())
        return NULL;
    replies_init(&out, (int)proto, (Py_ssize_t)Py_MIN(room, SHORT_REPLY_BYTES / 2));
    fits = (proto == 2 || proto == 3) && put_reply(&out, args[0], args[1], 0) && out.size <= room;
    result = PyErr_Occurred() ? NULL : fits ? PyBytes_FromStringAndSize(out.bytes, out.size) : Py_NewRef(Py_None);
    replies_free(&out);
    return result;
}

/* ---------------------------------------------------------------- long replies */
enum { PART_BYTES = 64 * 1024, COPIED_BYTES_MAX = 1024 };

/* The reference to `part` is consumed. This and the next two return false on an exception. */
static int add_part(PyObject *parts, PyObject *part)
{
    int done = part && !PyList_Append(parts, part) && pause_loop();
    Py_XDECREF(part);
    return done;
}

static int end_part(PyObject *parts, Replies *out)
{
    Py_ssize_t size = out->size;
    out->size = 0;
    return !size || add_part(parts, PyBytes_FromStringAndSize(out->bytes, size));
}

static inline int add_reply(PyObject *parts, Replies *out, PyObject *shapes, PyObject *value, PyObject *encode)
{
    Py_ssize_t before = out->size;
    if (!PyBytes_CheckExact(value) || PyBytes_GET_SIZE(value) <= COPIED_BYTES_MAX) {
        if (put_reply(out, shapes, value, 0))
            return out->size < PART_BYTES || end_part(parts, out);
    } else if (put_number(out, '$', PyBytes_GET_SIZE(value))) {
        return end_part(parts, out) && add_part(parts, Py_NewRef(value)) && put_text(out, "\r\n", 2);
    }
    out->size = before;
    return !PyErr_Occurred() && end_part(parts, out) && add_part(parts, PyObject_CallOneArg(encode, value));
}

PyObject *encode_parts(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *shapes, *values, *encode, *parts, *value;
    Replies out;
    int proto;
    if (!PyArg_ParseTuple(args, "O!OiO", &PyTuple_Type, &shapes, &values, &proto, &encode))
        return NULL;
    if (PyTuple_GET_SIZE(shapes) != SHAPES || (proto != 2 && proto != 3))
        return PyErr_Format(PyExc_TypeError, "encode_parts(shapes, values, proto, encode)");
    if (!(values = PyObject_GetIter(values)))
        return NULL;
    replies_init(&out, proto, PART_BYTES);
    for (parts = PyList_New(0); parts && (value = PyIter_Next(values));) {
        if (!add_reply(parts, &out, shapes, value, encode))
            Py_CLEAR(parts);
        Py_DECREF(value);
    }
    if (parts && (PyErr_Occurred() || !end_part(parts, &out)))
        Py_CLEAR(parts);
    Py_DECREF(values);
    replies_free(&out);
    return parts;
}

typedef struct {
    PyObject *measure;
    size_t total, seen;
} Payload;

/* Return false on an exception. */
static int add_payload(Payload *payload, PyObject *value, int depth)
{
    PyObject *name, *item;
    int done;
    if (PyBytes_Check(value))
        return (payload->total += PyBytes_GET_SIZE(value), 1);
    if (value == Py_None || PyLong_Check(value) || PyFloat_CheckExact(value) || PyUnicode_CheckExact(value))
        return 1;
    Py_INCREF(value); /* Python code may run below */
    if (depth < REPLY_DEPTH_MAX && (PyList_Check(value) || PyTuple_Check(value))) {
        done = 1;
        for (Py_ssize_t i = 0; done && i < PySequence_Fast_GET_SIZE(value); i++)
            done = add_payload(payload, PySequence_Fast_GET_ITEM(value, i), depth + 1) && pause_after(&payload->seen);
    } else if (depth < REPLY_DEPTH_MAX && PyDict_Check(value)) {
        done = 1;
        for (Py_ssize_t at = 0; done && PyDict_Next(value, &at, &name, &item);) {
            Py_INCREF(item);
            done = add_payload(payload, name, depth + 1) && add_payload(payload, item, depth + 1) && pause_after(&payload->seen);
            Py_DECREF(item);
        }
    } else if (!(done = PyFloat_Check(value)) && (item = PyObject_CallOneArg(payload->measure, value))) {
        payload->total += PyLong_AsSize_t(item);
        Py_DECREF(item);
        done = !PyErr_Occurred();
    }
    Py_DECREF(value);
    return done;
}

PyObject *measure_payload(PyObject *Py_UNUSED(module), PyObject *args)
{
    Payload payload = {0};
    PyObject *reply;
    return PyArg_UnpackTuple(args, "measure_payload", 2, 2, &payload.measure, &reply) && add_payload(&payload, reply, 0)
               ? PyLong_FromSize_t(payload.total) : NULL;
}
