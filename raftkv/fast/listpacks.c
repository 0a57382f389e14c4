/* Encodes stream nodes as Redis listpacks. raftkv/store/listpack.py and
 * raftkv/store/value_types/streams/rdb_writer.py do the same in Python. */
#include "containers/integers.h"
#include "module.h"
#include "streams.h"

enum {
    FRAME_BYTES = 7,      /* a listpack's length, element count and terminator */
    NUMBERS_BYTES = 48,   /* an upper bound on the integers around an entry's fields */
    ELEMENT_MORE = 10,    /* the maximum overhead of a string */
    SAME_FIELDS = 2,
    ELEMENTS_UNKNOWN = 0xffff,
};

typedef struct {
    char *at;
    Py_ssize_t elements;
} Packing;

static void put_little(Packing *packing, uint64_t number, int bytes)
{
    for (; bytes--; number >>= 8)
        *packing->at++ = (char)number;
}

/* Write the back length that follows each element: seven bits per byte, with the high bit set on all but the first. */
static void put_back_length(Packing *packing, Py_ssize_t size)
{
    int bytes = back_length_bytes(size);
    for (int at = bytes - 1; at >= 0; at--)
        *packing->at++ = (char)((size >> 7 * at & 127) | (at < bytes - 1 ? 128 : 0));
    packing->elements++;
}

static void put_integer(Packing *packing, int64_t number)
{
    const char *start = packing->at;
    int bytes = integer_bytes(number) - 2; /* without its encoding byte and back length */
    if (bytes <= 1) {
        if (bytes)
            *packing->at++ = (char)(0xc0 | (number >> 8 & 0x1f));
        *packing->at++ = (char)number;
    } else {
        *packing->at++ = (char)(bytes == 8 ? 0xf4 : 0xf1 + bytes - 2);
        put_little(packing, (uint64_t)number, bytes);
    }
    put_back_length(packing, packing->at - start);
}

static void put_element(Packing *packing, const char *bytes, Py_ssize_t size)
{
    const Arg word = {bytes, size};
    const char *start = packing->at;
    int64_t number;
    if (is_integer(&word, &number)) {
        put_integer(packing, number);
        return;
    }
    if (size < 64)
        *packing->at++ = (char)(0x80 | size);
    else if (size < 4096) {
        *packing->at++ = (char)(0xe0 | size >> 8);
        *packing->at++ = (char)size;
    } else {
        *packing->at++ = (char)0xf0;
        put_little(packing, (uint64_t)size, 4);
    }
    memcpy(packing->at, bytes, size);
    packing->at += size;
    put_back_length(packing, packing->at - start);
}

/* Encode the entry whose fields begin at *at. Return false if the block's data is malformed. */
static int put_row(Packing *packing, const Block *block, const char *row, const char **at, const char *end)
{
    int own = (row[ID_BYTES] & 0x80) != 0;
    const char *first = PyBytes_AS_STRING(block->first);
    Py_ssize_t count = read_number(at, end, '*', PY_SSIZE_T_MAX / 16);
    if (count < 1 || (!own && count != PyTuple_GET_SIZE(block->fields)))
        return 0;
    put_integer(packing, own ? 0 : SAME_FIELDS);
    put_integer(packing, (int64_t)(read64(row) - read64(first)));
    put_integer(packing, (int64_t)(read64(row + 8) - read64(first + 8)));
    if (own)
        put_integer(packing, count / 2);
    for (Py_ssize_t i = 0; i < count; i++) {
        Arg word;
        if (!read_arg(at, end, PY_SSIZE_T_MAX / 16, &word))
            return 0;
        put_element(packing, word.at, word.size);
    }
    put_integer(packing, count + 3 + own);
    return 1;
}

static int put_node(Packing *packing, const Block *block, Py_ssize_t live)
{
    const char *rows = PyByteArray_AS_STRING(block->rows) + HEAD_BYTES, *at = PyByteArray_AS_STRING(block->data);
    const char *end = at + PyByteArray_GET_SIZE(block->data);
    put_integer(packing, live);
    put_integer(packing, 0); /* the number of deleted entries */
    put_integer(packing, PyTuple_GET_SIZE(block->fields));
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(block->fields); i++) {
        PyObject *field = PyTuple_GET_ITEM(block->fields, i);
        put_element(packing, PyBytes_AS_STRING(field), PyBytes_GET_SIZE(field));
    }
    put_integer(packing, 0);
    for (Py_ssize_t i = 0; i < live; i++)
        if (!put_row(packing, block, rows + i * ROW_BYTES, &at, end))
            return 0;
    return at == end;
}

PyObject *stream_node(PyObject *Py_UNUSED(module), PyObject *found)
{
    Block block;
    Packing packing;
    Py_ssize_t live, room, size;
    PyObject *created;
    char *start;
    if (!open_block(found, &block)) {
        PyErr_SetString(PyExc_TypeError, "expected a block of a stream");
        return NULL;
    }
    live = (PyByteArray_GET_SIZE(block.rows) - HEAD_BYTES) / ROW_BYTES;
    /* Each string has at least six bytes of framing in a block, and at most ELEMENT_MORE in a listpack. */
    room = FRAME_BYTES + (live + 1) * NUMBERS_BYTES + 2 * PyByteArray_GET_SIZE(block.data);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(block.fields); i++)
        room += PyBytes_GET_SIZE(PyTuple_GET_ITEM(block.fields, i)) + ELEMENT_MORE;
    if (!(created = PyBytes_FromStringAndSize(NULL, room)))
        return NULL;
    start = PyBytes_AS_STRING(created);
    packing = (Packing){start + FRAME_BYTES - 1, 0};
    if (!put_node(&packing, &block, live)) {
        Py_DECREF(created);
        PyErr_SetString(PyExc_ValueError, "a block of a stream is damaged");
        return NULL;
    }
    *packing.at++ = (char)0xff;
    size = packing.at - start;
    packing.at = start;
    put_little(&packing, (uint64_t)size, 4);
    put_little(&packing, (uint64_t)Py_MIN(packing.elements, ELEMENTS_UNKNOWN), 2);
    _PyBytes_Resize(&created, size);
    return created;
}
