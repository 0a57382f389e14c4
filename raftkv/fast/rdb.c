/* The strings of RDB files and DUMP payloads. plain_rdb.py documents the functions. */
#include "module.h"
#include "resp.h"
#include "streams.h"

enum { STRINGS, PAIRS, SCORED };
enum { SCORE_BYTES = 8, LZF_RATIO_MAX = 90 };

/* ---------------------------------------------------------------- encoding */
static inline int length_bytes(Py_ssize_t size) { return size < 1 << 6 ? 1 : size < 1 << 14 ? 2 : 5; }

static inline char *put_rdb_string(char *to, PyObject *string)
{
    Py_ssize_t size = PyBytes_GET_SIZE(string);
    int head = length_bytes(size);
    write_big(to, (head == 1 ? 0 : head == 2 ? 0x4000 : (uint64_t)0x80 << 32) | (uint64_t)size, head);
    memcpy(to + head, PyBytes_AS_STRING(string), size);
    return to + head + size;
}

PyObject *encode_rdb_items(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *items, *encoded;
    Py_ssize_t size = 0;
    int size_max;
    char *to;
    if (!PyArg_ParseTuple(args, "O!i", &PyList_Type, &items, &size_max))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(items); i++) {
        PyObject *item = PyList_GET_ITEM(items, i);
        if (!PyBytes_CheckExact(item) && !PyFloat_CheckExact(item))
            Py_RETURN_NONE;
        size += PyBytes_CheckExact(item) ? length_bytes(PyBytes_GET_SIZE(item)) + PyBytes_GET_SIZE(item) : SCORE_BYTES;
        if (size > size_max)
            Py_RETURN_NONE;
    }
    if (!(encoded = PyBytes_FromStringAndSize(NULL, size)))
        return NULL;
    to = PyBytes_AS_STRING(encoded);
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(items); i++) {
        PyObject *item = PyList_GET_ITEM(items, i);
        if (PyBytes_CheckExact(item)) {
            to = put_rdb_string(to, item);
        } else {
            (void)PyFloat_Pack8(PyFloat_AS_DOUBLE(item), to, 1); /* cannot fail with IEEE 754 */
            to += SCORE_BYTES;
        }
    }
    return encoded;
}

/* ---------------------------------------------------------------- decoding */
/* These return NULL without an exception for what they leave to Python. */
static inline PyObject *take_string(const char **at, const char *end)
{
    const char *start = *at;
    char line[LINE_MAX_BYTES];
    int form = start < end ? (uint8_t)*start : 0xff, head = form < 0x40 ? 1 : form < 0x80 ? 2 : 5;
    Py_ssize_t size;
    if (form >= 0xc0 && form <= 0xc2 && end - start > (size = 1 << (form & 3))) {
        *at += 1 + size;
        return PyBytes_FromStringAndSize(line + 1, write_number(line, ':', read_signed_little(start + 1, (int)size)) - 3);
    }
    if (form > 0x80 || end - start < head)
        return NULL;
    size = head == 1 ? form : head == 2 ? (form & 0x3f) << 8 | (uint8_t)start[1] : (Py_ssize_t)read32(start + 1);
    if (size > end - start - head)
        return NULL;
    *at += head + size;
    return PyBytes_FromStringAndSize(start + head, size);
}

static inline PyObject *take_score(const char **at, const char *end)
{
    double score = end - *at < SCORE_BYTES ? NAN : PyFloat_Unpack8(*at, 1);
    if (isnan(score))
        return NULL;
    *at += SCORE_BYTES;
    return PyFloat_FromDouble(score);
}

static inline PyObject *take_element(const char **at, const char *end, int layout)
{
    PyObject *name = take_string(at, end), *pair;
    if (!name || layout == STRINGS)
        return name;
    if ((pair = pair_or_null(name, layout == PAIRS ? take_string(at, end) : take_score(at, end))))
        PyObject_GC_UnTrack(pair);
    return pair;
}

PyObject *decode_rdb_elements(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *found, *element;
    const char *data, *at;
    Py_ssize_t size, start, count;
    int layout;
    if (!PyArg_ParseTuple(args, "y#nni", &data, &size, &start, &count, &layout))
        return NULL;
    if (start < 0 || start > size)
        return PyErr_Format(PyExc_ValueError, "the offset is not within the data");
    found = PyList_New(0);
    for (at = data + start; found && PyList_GET_SIZE(found) < count && (element = take_element(&at, data + size, layout)); start = at - data) {
        if (PyList_Append(found, element))
            Py_CLEAR(found);
        Py_DECREF(element);
    }
    return pair_or_null(found, PyErr_Occurred() ? NULL : PyLong_FromSsize_t(start));
}

/* ---------------------------------------------------------------- LZF */
static int expand_into(char *out, Py_ssize_t size, const uint8_t *at, const uint8_t *end)
{
    Py_ssize_t done = 0, length, distance;
    while (at < end) {
        int control = *at++;
        if (control < 32) {
            if ((length = control + 1) > end - at || length > size - done)
                return 0;
            memcpy(out + done, at, length);
            at += length;
            done += length;
            continue;
        }
        if (end - at < 1 + (control >> 5 == 7))
            return 0;
        length = 2 + (control >> 5) + (control >> 5 == 7 ? *at++ : 0);
        distance = ((control & 31) << 8) + *at++ + 1;
        if (distance > done || length > size - done)
            return 0;
        for (; length--; done++) /* the source may overlap what is written */
            out[done] = out[done - distance];
    }
    return done == size;
}

PyObject *expand_lzf(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *expanded;
    const char *data;
    Py_ssize_t packed, size;
    if (!PyArg_ParseTuple(args, "y#n", &data, &packed, &size))
        return NULL;
    if (size < 0 || size > LZF_RATIO_MAX * packed)
        Py_RETURN_NONE;
    expanded = PyBytes_FromStringAndSize(NULL, size);
    if (expanded && !expand_into(PyBytes_AS_STRING(expanded), size, (const uint8_t *)data, (const uint8_t *)data + packed))
        Py_SETREF(expanded, Py_NewRef(Py_None));
    return expanded;
}
