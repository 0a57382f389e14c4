/* Decodes Redis listpacks and the stream nodes in them. plain_rdb.py documents the functions. */
#include "module.h"
#include "resp.h"
#include "streams.h"

enum { LISTPACK_HEAD_BYTES = 6, ELEMENTS_UNKNOWN = 0xffff, DELETED = 1, SAME_FIELDS = 2, FIELDS_MAX = 128 };

typedef struct {
    const char *at, *end; /* the end is the terminator */
    Py_ssize_t declared, taken;
} Listpack;

/* The functions that return an int return false for input that they leave to Python. */
static int open_listpack(Listpack *pack, const char *data, Py_ssize_t size)
{
    if (size <= LISTPACK_HEAD_BYTES || read_signed_little(data, 4) != size || (uint8_t)data[size - 1] != 0xff)
        return 0;
    *pack = (Listpack){data + LISTPACK_HEAD_BYTES, data + size - 1, (uint16_t)read_signed_little(data + 4, 2), 0};
    return 1;
}

static inline int is_exhausted(const Listpack *pack)
{
    return pack->at == pack->end && (pack->declared == pack->taken || pack->declared == ELEMENTS_UNKNOWN);
}

/* Consume an element. For an integer, text->at becomes NULL. */
static inline int take_element(Listpack *pack, Arg *text, int64_t *number)
{
    const char *at = pack->at;
    int form = (uint8_t)*at, head = form < 0xc0 ? 1 : form < 0xf0 ? 2 : form == 0xf0 ? 5 : form == 0xf4 ? 9 : form - 0xf1 + 3;
    Py_ssize_t size;
    if (form > 0xf4 || pack->end - at < head)
        return 0;
    *text = (Arg){NULL, 0};
    *number = form;
    if (form > 0xf0)
        *number = read_signed_little(at + 1, head - 1);
    else if (form >= 0xe0)
        *text = (Arg){at + head, form == 0xf0 ? (uint32_t)read_signed_little(at + 1, 4) : (form & 15u) << 8 | (uint8_t)at[1]};
    else if (form >= 0xc0)
        *number = ((form & 31) << 8 | (uint8_t)at[1]) - (form & 16 ? 0x2000 : 0);
    else if (form >= 0x80)
        *text = (Arg){at + head, form & 63};
    size = head + text->size;
    if ((size += back_length_bytes(size)) > pack->end - at)
        return 0;
    pack->at += size;
    pack->taken++;
    return 1;
}

static inline int take_integer(Listpack *pack, int64_t *number)
{
    Arg text;
    return take_element(pack, &text, number) && !text.at;
}

/* An integer is spelled in `digits`. */
static inline int take_text(Listpack *pack, Arg *text, char digits[LINE_MAX_BYTES])
{
    int64_t number;
    if (!take_element(pack, text, &number))
        return 0;
    if (!text->at)
        *text = (Arg){digits + 1, write_number(digits, ':', number) - 3};
    return 1;
}

PyObject *decode_listpack(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *found;
    Listpack pack;
    Arg data, text;
    char digits[LINE_MAX_BYTES];
    if (!PyArg_ParseTuple(args, "y#", &data.at, &data.size))
        return NULL;
    if (!open_listpack(&pack, data.at, data.size))
        Py_RETURN_NONE;
    for (found = PyList_New(0); found && take_text(&pack, &text, digits);) {
        PyObject *element = PyBytes_FromStringAndSize(text.at, text.size);
        if (!element || PyList_Append(found, element))
            Py_CLEAR(found);
        Py_XDECREF(element);
    }
    if (found && !is_exhausted(&pack))
        Py_SETREF(found, Py_NewRef(Py_None));
    return found;
}

/* ---------------------------------------------------------------- stream nodes */
typedef struct {
    int64_t fields;
    Arg words[2 * FIELDS_MAX]; /* alternating fields and values */
    char digits[2 * FIELDS_MAX][LINE_MAX_BYTES];
} Pairs;

static inline int take_field_count(Listpack *pack, Pairs *pairs)
{
    return take_integer(pack, &pairs->fields) && pairs->fields > 0 && pairs->fields <= FIELDS_MAX;
}

/* Consume every `step`-th word, and the integer that follows the words. */
static inline int take_words(Listpack *pack, Pairs *pairs, int start, int step)
{
    int64_t unused;
    for (int i = start; i < 2 * pairs->fields; i += step)
        if (!take_text(pack, &pairs->words[i], pairs->digits[i]))
            return 0;
    return take_integer(pack, &unused);
}

/* Check a node whose entries must follow `last`. If a stream is given, append them too, which can raise an exception. */
static int walk_node(Listpack pack, Id first, Id last, const StreamEnd *stream)
{
    Pairs shared, own;
    int64_t live, deleted, flags, ms, sequence;
    if (!take_integer(&pack, &live) || !take_integer(&pack, &deleted) || live < 0 || deleted < 0 ||
        !take_field_count(&pack, &shared) || !take_words(&pack, &shared, 0, 2))
        return 0;
    for (uint64_t left = (uint64_t)live + (uint64_t)deleted; left; left--) {
        const Pairs *pairs;
        Id id;
        if (!take_integer(&pack, &flags) || !take_integer(&pack, &ms) || !take_integer(&pack, &sequence) ||
            !(flags & SAME_FIELDS ? take_words(&pack, &shared, 1, 2) : take_field_count(&pack, &own) && take_words(&pack, &own, 0, 1)))
            return 0;
        if (flags & DELETED)
            continue;
        pairs = flags & SAME_FIELDS ? &shared : &own;
        id = (Id){first.ms + (uint64_t)ms, first.sequence + (uint64_t)sequence};
        if (id.ms < last.ms || (id.ms == last.ms && id.sequence <= last.sequence) ||
            (stream && !append_entry(stream, id, pairs->words, 2 * (int)pairs->fields)))
            return 0;
        last = id;
    }
    return is_exhausted(&pack);
}

PyObject *append_stream_node(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *stream, *block_type;
    StreamEnd end;
    Listpack pack;
    Arg first, node;
    int done;
    if (!PyArg_ParseTuple(args, "OO!y#y#", &stream, &PyType_Type, &block_type, &first.at, &first.size, &node.at, &node.size))
        return NULL;
    done = first.size == ID_BYTES && open_stream_end(stream, block_type, &end) && open_listpack(&pack, node.at, node.size) &&
           walk_node(pack, read_id(first.at), read_id(end.numbers), NULL) && walk_node(pack, read_id(first.at), read_id(end.numbers), &end);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(done);
}
