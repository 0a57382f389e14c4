/* The compact form of a stream's full blocks. sealed_blocks.py documents the functions.
 *
 * After the block's header and its oldest ID, each entry is a series of varints (LEB128): the milliseconds since the
 * previous ID; the sequence number, or its increase within one millisecond; twice the number of strings, plus 1 for own
 * field names; and the length of each string, followed by its bytes. */
#include "columns.h"
#include "containers/iteration.h"
#include "module.h"
#include "resp.h"
#include "streams.h"

enum { VARINT_BYTES_MAX = 10 };

/* ---------------------------------------------------------------- seal */
static inline char *put_varint(char *to, uint64_t number)
{
    for (; number > 127; number >>= 7)
        *to++ = (char)(number | 128);
    *to++ = (char)number;
    return to;
}

/* Return the end of what was written, or NULL if unsealing would not give the same bytes. */
static char *seal_into(char *to, const char *rows, Py_ssize_t live, const char *data, const char *end)
{
    const char *at = data, *row = rows + HEAD_BYTES;
    Id before = read_id(row);
    memcpy(to, rows, SEALED_HEAD_BYTES);
    for (to += SEALED_HEAD_BYTES; live--; row += ROW_BYTES) {
        Id id = read_id(row);
        uint32_t offset = read32(row + ID_BYTES);
        Py_ssize_t count = read_number(&at, end, '*', end - at);
        Arg word;
        if (count < 0)
            return NULL;
        to = put_varint(to, id.ms - before.ms);
        to = put_varint(to, id.sequence - (id.ms == before.ms ? before.sequence : 0));
        to = put_varint(to, 2 * (uint64_t)count + (offset >= OWN_FIELDS));
        for (before = id; count--; to += word.size) {
            if (!read_arg(&at, end, end - at, &word))
                return NULL;
            memcpy(to = put_varint(to, word.size), word.at, word.size);
        }
        if ((offset & ~OWN_FIELDS) != (uint64_t)trimmed_bytes(rows) + (at - data))
            return NULL;
    }
    return at == end ? to : NULL;
}

static PyObject *seal(Element rows, Element data)
{
    PyObject *sealed;
    Py_ssize_t live = (rows.size - HEAD_BYTES) / ROW_BYTES;
    char *buffer, *end;
    if (live < 1 || HEAD_BYTES + live * ROW_BYTES != rows.size)
        Py_RETURN_NONE;
    /* A count or length is shorter as a varint than in RESP. The result is copied, as shrinking it would leave a hole. */
    if (!(buffer = PyMem_Malloc(SEALED_HEAD_BYTES + live * 2 * VARINT_BYTES_MAX + data.size)))
        return PyErr_NoMemory();
    end = seal_into(buffer, rows.at, live, data.at, data.at + data.size);
    sealed = end ? PyBytes_FromStringAndSize(buffer, end - buffer) : Py_NewRef(Py_None);
    PyMem_Free(buffer);
    return sealed;
}

static inline Element element_of_array(PyObject *array) { return (Element){PyByteArray_AS_STRING(array), PyByteArray_GET_SIZE(array), NULL}; }

PyObject *seal_entries(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *rows, *data;
    return PyArg_ParseTuple(args, "YY", &rows, &data) ? seal(element_of_array(rows), element_of_array(data)) : NULL;
}

/* ---------------------------------------------------------------- short streams */
enum { COUNTS, BLOCK_COUNT, FIRST, NAMES, ROWS, DATA, SHORT_PARTS }; /* as Stream.pack writes one block and no group */

PyObject *read_short_stream(PyObject *Py_UNUSED(module), PyObject *raw)
{
    Element rest, parts[SHORT_PARTS];
    Column column;
    PyObject *sealed;
    Py_ssize_t live, count = read_element(raw, &rest) ? take_parts(&rest, &column) : -1;
    if (count != SHORT_PARTS)
        return count < 0 ? NULL : Py_NewRef(Py_None);
    for (int i = 0; i < SHORT_PARTS; i++)
        parts[i] = column_next(&column, LENGTH_BYTES);
    live = (parts[ROWS].size - HEAD_BYTES) / ROW_BYTES;
    if (parts[COUNTS].size != COUNTS_BYTES + ID_BYTES || read64(parts[COUNTS].at + ID_BYTES) != (uint64_t)live || parts[FIRST].size != ID_BYTES ||
        parts[BLOCK_COUNT].size != 4 || load_little(parts[BLOCK_COUNT].at, 4) != 1 || !parts[NAMES].size)
        Py_RETURN_NONE;
    if (!(sealed = seal(parts[ROWS], parts[DATA])) || sealed == Py_None)
        return sealed;
    return TUPLE_OF(PyBytes_FromStringAndSize(parts[COUNTS].at, COUNTS_BYTES), PyBytes_FromStringAndSize(parts[COUNTS].at + COUNTS_BYTES, ID_BYTES),
                    bytes_of_element(parts[FIRST]), bytes_of_element(parts[NAMES]), PyLong_FromSsize_t(live),
                    PyLong_FromSsize_t(parts[ROWS].size + parts[DATA].size), sealed);
}

/* ---------------------------------------------------------------- unseal */
/* These return false if the input or the room for the output ends too early. */
static inline int put_line(char **to, const char *limit, char mark, uint64_t number)
{
    char spare[LINE_MAX_BYTES], *line = limit - *to >= LINE_MAX_BYTES ? *to : spare;
    int size = number < 10 ? 4 : number < 100 ? 5 : write_number(line, mark, (long long)number);
    if (number < 100) { /* the common case, without a loop */
        line[0] = mark;
        line[1] = (char)('0' + number / 10);
        line[size - 3] = (char)('0' + number % 10);
        memcpy(line + size - 2, "\r\n", 2);
    }
    if (size > limit - *to)
        return 0;
    if (line == spare)
        memcpy(*to, spare, size);
    *to += size;
    return 1;
}

static int unseal_into(char *rows, Py_ssize_t live, char *data, const char *limit, const char *at, const char *end)
{
    char *to = data, *row = rows + HEAD_BYTES;
    Id id = read_id(at + HEAD_BYTES);
    memcpy(rows, at, HEAD_BYTES);
    for (at += SEALED_HEAD_BYTES; live--; row += ROW_BYTES) {
        uint64_t ms, sequence, strings, size;
        if (!take_varint(&at, end, &ms) || !take_varint(&at, end, &sequence) || !take_varint(&at, end, &strings) ||
            !put_line(&to, limit, '*', strings / 2))
            return 0;
        for (uint64_t left = strings / 2; left; left--, at += size, to += size + 2) {
            if (!take_varint(&at, end, &size) || size > (uint64_t)(end - at) || !put_line(&to, limit, '$', size) ||
                size + 2 > (uint64_t)(limit - to))
                return 0;
            memcpy(to, at, size);
            memcpy(to + size, "\r\n", 2);
        }
        id = (Id){id.ms + ms, sequence + (ms ? 0 : id.sequence)};
        write_id(row, id);
        write_big(row + ID_BYTES, (trimmed_bytes(rows) + (to - data)) | (strings & 1 ? OWN_FIELDS : 0), 4);
    }
    return at == end && to == limit;
}

PyObject *unseal_entries(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *block, *entries, *rows, *data, *pair = NULL;
    char *sealed;
    Py_ssize_t size, rows_bytes, data_bytes;
    if (!PyArg_ParseTuple(args, "O!nn", &PyTuple_Type, &block, &rows_bytes, &data_bytes) ||
        !(entries = PyTuple_GetItem(block, PyTuple_GET_SIZE(block) - 1)) || PyBytes_AsStringAndSize(entries, &sealed, &size))
        return NULL;
    if (size < SEALED_HEAD_BYTES || rows_bytes < HEAD_BYTES || (rows_bytes - HEAD_BYTES) % ROW_BYTES || data_bytes < 0)
        return PyErr_Format(PyExc_ValueError, "these are not the sizes of a block");
    /* They start empty, because CPython 3.11 frees a bytearray uninitialized if it cannot allocate the buffer. */
    data = (rows = bytearray_of(NULL, 0)) ? bytearray_of(NULL, 0) : NULL;
    if (data && !PyByteArray_Resize(rows, rows_bytes) && !PyByteArray_Resize(data, data_bytes))
        pair = unseal_into(PyByteArray_AS_STRING(rows), (rows_bytes - HEAD_BYTES) / ROW_BYTES, PyByteArray_AS_STRING(data),
                           PyByteArray_AS_STRING(data) + data_bytes, sealed, sealed + size)
                   ? PyTuple_Pack(2, rows, data)
                   : PyErr_Format(PyExc_ValueError, "a sealed block of a stream is damaged");
    Py_XDECREF(rows);
    Py_XDECREF(data);
    return pair;
}
