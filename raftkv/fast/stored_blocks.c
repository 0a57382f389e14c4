/* Copies the sealed blocks of streams into snapshots, and checks them on the way back. stored_blocks.py documents this. */
#include "columns.h"
#include "containers/iteration.h"
#include "module.h"
#include "streams.h"

PyObject *store_entries(PyObject *Py_UNUSED(module), PyObject *block)
{
    Element sealed;
    if (!PyTuple_Check(block) || !PyTuple_GET_SIZE(block))
        return PyErr_Format(PyExc_TypeError, "a sealed block is needed");
    return read_element(PyTuple_GET_ITEM(block, PyTuple_GET_SIZE(block) - 1), &sealed) ? PyBytes_FromStringAndSize(sealed.at, sealed.size) : NULL;
}

static inline int stored_varint(const char **at, const char *end, uint64_t *number)
{
    *number = 0;
    for (int shift = 0; *at < end && shift < 64; shift += 7) {
        *number |= (uint64_t)(**at & 127) << shift;
        if (!(*(*at)++ & 128))
            return 1;
    }
    return 0;
}

/* Return the size of a count or length in RESP. */
static inline size_t number_line_bytes(uint64_t number)
{
    size_t size = 4;
    for (; number > 9; number /= 10)
        size++;
    return size;
}

/* Return the number of entries, or 0 if the block is damaged, and add the size of their data in an open block. */
static size_t count_stored(Element stored, uint64_t *data_bytes)
{
    size_t live = 0, start = HEAD_BYTES + ID_BYTES;
    if ((size_t)stored.size < start + 2 || stored.at[start] || stored.at[start + 1])
        return 0;
    for (const char *at = stored.at + start, *end = stored.at + stored.size; at < end; live++) {
        uint64_t ms, sequence, strings, size;
        if (!stored_varint(&at, end, &ms) || !stored_varint(&at, end, &sequence) || !stored_varint(&at, end, &strings))
            return 0;
        for (*data_bytes += number_line_bytes(strings /= 2); strings--; at += size) {
            if (!stored_varint(&at, end, &size) || size > (uint64_t)(end - at))
                return 0;
            *data_bytes += number_line_bytes(size) + size + 2;
        }
    }
    return read32(stored.at + HEAD_BYTES - 4) + *data_bytes < OWN_FIELDS ? live : 0;
}

PyObject *load_entries(PyObject *Py_UNUSED(module), PyObject *given)
{
    Element stored;
    uint64_t data_bytes = 0;
    size_t live;
    if (!read_element(given, &stored) || !((live = count_stored(stored, &data_bytes)) || damaged("a stored block of a stream is damaged")))
        return NULL;
    return Py_BuildValue("nnO", (Py_ssize_t)live, (Py_ssize_t)(HEAD_BYTES + live * ROW_BYTES + data_bytes), given);
}
