/* Decodes the common messages between members. raftkv/consensus/transport/messages.py describes the format, and
 * handles every frame that is left here, including all malformed ones. */
#include "module.h"

enum { FIELDS_MAX = 8, PREVIOUS_INDEX_FIELD = 3, ENTRY_HEAD_BYTES = 12, FRAME_BYTES_MAX = 1 << 20 };

typedef struct {
    const unsigned char *at, *end;
} Frame;

/* Read a big-endian number. Return 0 if the frame ends first. */
static int frame_number(Frame *frame, int bytes, uint64_t *number)
{
    if (frame->end - frame->at < bytes)
        return 0;
    for (*number = 0; bytes; bytes--)
        *number = *number << 8 | *frame->at++;
    return 1;
}

/* The functions below return NULL without an exception if the frame is malformed. */
static PyObject *frame_bytes(Frame *frame, uint64_t size)
{
    const char *data = (const char *)frame->at;
    if (size > (uint64_t)(frame->end - frame->at))
        return NULL;
    frame->at += size;
    return PyBytes_FromStringAndSize(data, (Py_ssize_t)size);
}

/* Read the entries after `index`, as a list of (payload, index, term). */
static PyObject *frame_entries(Frame *frame, uint64_t index)
{
    uint64_t count, term, size;
    PyObject *entries;
    if (!frame_number(frame, 4, &count) || count > (uint64_t)(frame->end - frame->at) / ENTRY_HEAD_BYTES ||
        count > UINT64_MAX - index)
        return NULL;
    entries = PyList_New((Py_ssize_t)count);
    for (Py_ssize_t i = 0; entries && i < (Py_ssize_t)count; i++) {
        PyObject *payload = NULL, *entry = NULL;
        if (frame_number(frame, 8, &term) && frame_number(frame, 4, &size) && (payload = frame_bytes(frame, size)))
            entry = Py_BuildValue("(NKK)", payload, (unsigned long long)++index, (unsigned long long)term);
        if (entry)
            PyList_SET_ITEM(entries, i, entry);
        else
            Py_CLEAR(entries);
    }
    return entries;
}

static PyObject *frame_message(Frame *frame, PyObject *type, const char *layout)
{
    PyObject *fields[FIELDS_MAX], *message = NULL;
    uint64_t numbers[FIELDS_MAX] = {0};
    int count = 0;
    for (; layout[count] && count < FIELDS_MAX; count++) {
        PyObject *field = NULL;
        if (layout[count] == 'Q' && frame_number(frame, 8, &numbers[count]))
            field = PyLong_FromUnsignedLongLong(numbers[count]);
        else if (layout[count] == '?' && frame_number(frame, 1, &numbers[count]))
            field = PyBool_FromLong(numbers[count] != 0);
        else if (layout[count] == 's')
            field = frame_bytes(frame, (uint64_t)(frame->end - frame->at));
        else if (layout[count] == '*')
            field = frame_entries(frame, numbers[PREVIOUS_INDEX_FIELD]);
        if (!field)
            break;
        fields[count] = field;
    }
    if (!layout[count] && frame->at == frame->end)
        message = PyObject_Vectorcall(type, fields, count, NULL);
    while (count)
        Py_DECREF(fields[--count]);
    return message;
}

/* Decode the frame at the start of `stream`, and advance past it if that succeeds. */
static PyObject *next_message(Frame *stream, PyObject *layouts)
{
    Frame frame = *stream;
    uint64_t size, kind;
    PyObject *key, *layout, *message = NULL;
    if (!frame_number(&frame, 4, &size) || size > FRAME_BYTES_MAX || size > (uint64_t)(frame.end - frame.at))
        return NULL;
    frame.end = frame.at + size;
    if (!frame_number(&frame, 1, &kind) || !(key = PyLong_FromLong((long)kind)))
        return NULL;
    layout = Py_XNewRef(PyDict_GetItemWithError(layouts, key));
    Py_DECREF(key);
    if (layout && PyTuple_CheckExact(layout) && PyTuple_GET_SIZE(layout) == 2 && PyBytes_CheckExact(PyTuple_GET_ITEM(layout, 1)))
        message = frame_message(&frame, PyTuple_GET_ITEM(layout, 0), PyBytes_AS_STRING(PyTuple_GET_ITEM(layout, 1)));
    Py_XDECREF(layout);
    if (message)
        stream->at = frame.end;
    return message;
}

PyObject *read_frames(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    const unsigned char *start;
    PyObject *messages, *message;
    Frame stream;
    if (nargs != 2 || !PyBytes_CheckExact(args[0]) || !PyDict_CheckExact(args[1])) {
        PyErr_SetString(PyExc_TypeError, "read_frames(data, layouts)");
        return NULL;
    }
    start = (const unsigned char *)PyBytes_AS_STRING(args[0]);
    stream = (Frame){start, start + PyBytes_GET_SIZE(args[0])};
    messages = PyList_New(0);
    while (messages && (message = next_message(&stream, args[1]))) {
        if (PyList_Append(messages, message))
            Py_CLEAR(messages);
        Py_DECREF(message);
    }
    if (PyErr_Occurred())
        Py_CLEAR(messages);
    return messages ? pair_or_null(messages, PyLong_FromSsize_t(stream.at - start)) : NULL;
}
