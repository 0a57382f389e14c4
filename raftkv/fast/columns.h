/* The little-endian numbers and the columns of byte strings of which snapshots consist. */
#pragma once

#include "containers/elements.h"

enum { LENGTH_BYTES = 4 }; /* of a part */

static inline uint64_t load_little(const char *at, int width)
{
    uint64_t number = 0;
    memcpy(&number, at, width);
    return PY_LITTLE_ENDIAN ? number : __builtin_bswap64(number);
}

/* Like store_bytes(), this returns the end of what it wrote. */
static inline char *store_little(char *to, uint64_t number, int width)
{
    number = PY_LITTLE_ENDIAN ? number : __builtin_bswap64(number);
    return (char *)memcpy(to, &number, width) + width;
}

/* Most elements are so short that two overlapping moves cost less than a call. */
static inline char *store_bytes(char *to, const char *from, size_t size)
{
    if (size > 16) {
        memcpy(to, from, size);
    } else if (size >= 8) {
        memcpy(to, from, 8);
        memcpy(to + size - 8, from + size - 8, 8);
    } else if (size >= 4) {
        memcpy(to, from, 4);
        memcpy(to + size - 4, from + size - 4, 4);
    } else if (size) {
        to[0] = from[0];
        to[size / 2] = from[size / 2];
        to[size - 1] = from[size - 1];
    }
    return to + size;
}

/* Raise ValueError, and return false. */
static inline int damaged(const char *reason) { return (PyErr_SetString(PyExc_ValueError, reason), 0); }

/* Remove `size` bytes from the front of `rest`, and return them. Return NULL on an exception. */
static inline const char *take_bytes(Element *rest, uint64_t size)
{
    if (size > (uint64_t)rest->size)
        return (damaged("lengths run over the end of a frame"), NULL);
    rest->size -= size;
    return (rest->at += size) - size;
}

/* Byte strings whose lengths are stored apart from their contents. */
typedef struct {
    const char *lengths, *contents;
} Column;

/* Take the contents of a column whose lengths are set. Return false on an exception. */
static inline int take_contents(Element *rest, Column *column, size_t count, int width)
{
    column->contents = rest->at;
    for (size_t i = 0; i < count; i++)
        if (!take_bytes(rest, load_little(column->lengths + i * width, width)))
            return 0;
    return 1;
}

static inline Element column_next(Column *column, int width)
{
    Element element = {column->contents, (Py_ssize_t)load_little(column->lengths, width), NULL};
    column->lengths += width;
    column->contents += element.size;
    return element;
}

/* Take what pack_parts() wrote. Return the number of parts, or -1 on an exception. */
static inline Py_ssize_t take_parts(Element *rest, Column *parts)
{
    const char *head = take_bytes(rest, LENGTH_BYTES);
    uint64_t count = head ? load_little(head, LENGTH_BYTES) : 0;
    return head && (parts->lengths = take_bytes(rest, LENGTH_BYTES * count)) && take_contents(rest, parts, count, LENGTH_BYTES) ? (Py_ssize_t)count : -1;
}

/* ---------------------------------------------------------------- growing strings */
enum { DOUBLED_BYTES_MAX = 256 * 1024, SPARE_BYTES = 128 };

typedef struct {
    PyObject *bytes;
    Py_ssize_t size;
} Buffer;

/* Return the address of `more` bytes at the end, or NULL if memory runs out. */
static inline char *extend(Buffer *buffer, Py_ssize_t more)
{
    Py_ssize_t size = buffer->size + more, room = size + (size < DOUBLED_BYTES_MAX ? size : size / 16) + SPARE_BYTES;
    if (!buffer->bytes)
        buffer->bytes = PyBytes_FromStringAndSize(NULL, room);
    else if (size > PyBytes_GET_SIZE(buffer->bytes))
        (void)_PyBytes_Resize(&buffer->bytes, room);
    buffer->size = buffer->bytes ? size : 0;
    return buffer->bytes ? PyBytes_AS_STRING(buffer->bytes) + size - more : NULL;
}

static inline int append(Buffer *buffer, Element element)
{
    char *to = extend(buffer, element.size);
    return to && store_bytes(to, element.at, element.size);
}

static inline int append_number(Buffer *buffer, uint64_t number, int width)
{
    char *to = extend(buffer, width);
    return to && store_little(to, number, width);
}

/* Concatenate and empty the buffers. The last one becomes the result, so that a long value is not held a third time. */
PyObject *join_buffers(Buffer *buffers, int count);
