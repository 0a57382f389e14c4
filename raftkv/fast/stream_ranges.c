/* Reads ranges of a stream straight from its blocks and pending lists. sealed_blocks.py and plain_pending.py document the
 * two functions. */
#include "module.h"
#include "streams.h"

enum { AS_ENTRIES, AS_REPLIES, AS_IDS };

typedef struct {
    Id low, high;
    Py_ssize_t count;
    int reverse, form;
} Range;

/* A place in a block, at the strings of an entry or between two entries. */
typedef struct {
    PyObject *fields;
    const char *at, *end;
    const char *head, *row, *data; /* the last two are NULL in a sealed block */
    Py_ssize_t left;               /* the entries after this one */
    Id id;
    uint64_t strings;
    int own;
} Cursor;

static inline int is_below(Id one, Id other) { return one.ms < other.ms || (one.ms == other.ms && one.sequence < other.sequence); }

/* The functions that return an int return false if a block is damaged, or on an exception. */
static int first_id(PyObject *block, Id *id)
{
    PyObject *first = PyTuple_Check(block) && PyTuple_GET_SIZE(block) ? PyTuple_GET_ITEM(block, 0) : NULL;
    if (!first || !PyBytes_CheckExact(first) || PyBytes_GET_SIZE(first) != ID_BYTES)
        return 0;
    *id = read_id(PyBytes_AS_STRING(first));
    return 1;
}

static int open_cursor(PyObject *found, Cursor *cursor)
{
    Block block;
    PyObject *sealed;
    if (open_block(found, &block)) {
        const char *head = PyByteArray_AS_STRING(block.rows), *data = PyByteArray_AS_STRING(block.data);
        *cursor = (Cursor){.fields = block.fields, .at = data, .end = data + PyByteArray_GET_SIZE(block.data), .head = head,
                           .row = head + HEAD_BYTES, .data = data, .left = (PyByteArray_GET_SIZE(block.rows) - HEAD_BYTES) / ROW_BYTES};
        return 1;
    }
    if (PyTuple_GET_SIZE(found) != SEALED_PARTS || !PyBytes_CheckExact(sealed = PyTuple_GET_ITEM(found, SEALED_PARTS - 1)) ||
        PyBytes_GET_SIZE(sealed) < SEALED_HEAD_BYTES)
        return 0;
    *cursor = (Cursor){.fields = PyTuple_GET_ITEM(found, 1), .head = PyBytes_AS_STRING(sealed), .left = PyLong_AsSsize_t(PyTuple_GET_ITEM(found, 2))};
    cursor->at = cursor->head + SEALED_HEAD_BYTES;
    cursor->end = cursor->head + PyBytes_GET_SIZE(sealed);
    cursor->id = read_id(cursor->head + HEAD_BYTES);
    return PyTuple_CheckExact(cursor->fields) && cursor->left >= 0;
}

/* Move to the next entry. In an open block, that reads only its row. */
static inline int next_entry(Cursor *cursor)
{
    uint64_t ms, sequence;
    cursor->left--;
    if (cursor->row) {
        cursor->id = read_id(cursor->row);
        cursor->own = read32(cursor->row + ID_BYTES) >= OWN_FIELDS;
        cursor->row += ROW_BYTES;
        return 1;
    }
    if (!take_varint(&cursor->at, cursor->end, &ms) || !take_varint(&cursor->at, cursor->end, &sequence) ||
        !take_varint(&cursor->at, cursor->end, &cursor->strings))
        return 0;
    cursor->id = (Id){cursor->id.ms + ms, sequence + (ms ? 0 : cursor->id.sequence)};
    cursor->own = cursor->strings & 1;
    cursor->strings /= 2;
    return 1;
}

static inline int next_string(Cursor *cursor, Arg *word)
{
    uint64_t size;
    if (cursor->row)
        return read_arg(&cursor->at, cursor->end, cursor->end - cursor->at, word);
    if (!take_varint(&cursor->at, cursor->end, &size) || size > (uint64_t)(cursor->end - cursor->at))
        return 0;
    *word = (Arg){cursor->at, (Py_ssize_t)size};
    cursor->at += size;
    return 1;
}

static inline int skip_strings(Cursor *cursor)
{
    Arg word;
    if (cursor->row) {
        uint32_t offset = (read32(cursor->row - 4) & ~OWN_FIELDS) - trimmed_bytes(cursor->head);
        if (offset > cursor->end - cursor->data)
            return 0;
        cursor->at = cursor->data + offset;
        return 1;
    }
    while (cursor->strings && next_string(cursor, &word))
        cursor->strings--;
    return !cursor->strings;
}

/* ---------------------------------------------------------------- objects */
/* An entry holds only strings. The garbage collector would spend longer on a large reply than it takes to build. */
static inline PyObject *untracked(PyObject *container)
{
    if (container)
        PyObject_GC_UnTrack(container);
    return container;
}

static PyObject *take_pairs(Cursor *cursor)
{
    Py_ssize_t room = cursor->end - cursor->at, at = 0;
    Py_ssize_t count = cursor->row ? read_number(&cursor->at, cursor->end, '*', room) : (Py_ssize_t)cursor->strings;
    PyObject *pairs, *string;
    Arg word;
    if (count < 0 || count > room || (!cursor->own && count != PyTuple_GET_SIZE(cursor->fields)))
        return NULL;
    pairs = untracked(PyList_New(cursor->own ? count : 2 * count));
    for (Py_ssize_t i = 0; pairs && i < count; i++) {
        if (!cursor->own)
            PyList_SET_ITEM(pairs, at++, Py_NewRef(PyTuple_GET_ITEM(cursor->fields, i)));
        if (next_string(cursor, &word) && (string = PyBytes_FromStringAndSize(word.at, word.size)))
            PyList_SET_ITEM(pairs, at++, string);
        else
            Py_CLEAR(pairs);
    }
    return pairs;
}

static inline char *put_digits_before(char *at, uint64_t number)
{
    do
        *--at = (char)('0' + number % 10);
    while (number /= 10);
    return at;
}

static PyObject *id_object(Id id, int as_text)
{
    char text[2 * LINE_MAX_BYTES], *end = text + sizeof text, *at;
    if (as_text) {
        at = put_digits_before(end, id.sequence);
        *--at = '-';
        at = put_digits_before(at, id.ms);
    } else {
        write_id(at = end - ID_BYTES, id);
    }
    return PyBytes_FromStringAndSize(at, end - at);
}

static PyObject *take_entry(Cursor *cursor, int form)
{
    PyObject *entry, **items;
    if (form == AS_IDS)
        return skip_strings(cursor) ? id_object(cursor->id, 0) : NULL;
    if (!(entry = untracked(form == AS_REPLIES ? PyList_New(2) : PyTuple_New(2))))
        return NULL;
    items = PySequence_Fast_ITEMS(entry);
    if (!(items[0] = id_object(cursor->id, form == AS_REPLIES)) || !(items[1] = take_pairs(cursor)))
        Py_CLEAR(entry);
    return entry;
}

/* ---------------------------------------------------------------- ranges */
static int append_block(PyObject *found, Cursor cursor, const Range *range)
{
    Py_ssize_t start = PyList_GET_SIZE(found), skipped = start - range->count;
    for (Cursor ahead = cursor; range->reverse && ahead.left; skipped += !is_below(range->high, ahead.id))
        if (!next_entry(&ahead) || !skip_strings(&ahead))
            return 0;
    while (cursor.left && PyList_GET_SIZE(found) < range->count) {
        PyObject *entry = NULL;
        int done;
        if (!next_entry(&cursor))
            return 0;
        if (is_below(range->high, cursor.id))
            break;
        if (skipped > 0 || is_below(cursor.id, range->low))
            done = skip_strings(&cursor);
        else
            done = (entry = take_entry(&cursor, range->form)) && !PyList_Append(found, entry);
        Py_XDECREF(entry);
        if (!done)
            return 0;
        skipped -= skipped > 0;
    }
    for (Py_ssize_t end = PyList_GET_SIZE(found) - 1; range->reverse && start < end; start++, end--) {
        PyObject *entry = PyList_GET_ITEM(found, start);
        PyList_SET_ITEM(found, start, PyList_GET_ITEM(found, end));
        PyList_SET_ITEM(found, end, entry);
    }
    return 1;
}

static int append_range(PyObject *found, PyObject *blocks, Py_ssize_t gap, const Range *range)
{
    Py_ssize_t number = gap, size = PyList_GET_SIZE(blocks);
    Cursor cursor;
    Id first;
    for (Py_ssize_t above = size; above - number > 1;) {
        Py_ssize_t middle = (number + above) / 2;
        if (!first_id(PyList_GET_ITEM(blocks, middle), &first))
            return 0;
        *(is_below(range->reverse ? range->high : range->low, first) ? &above : &number) = middle;
    }
    for (; number >= gap && number < size && PyList_GET_SIZE(found) < range->count; number += range->reverse ? -1 : 1) {
        if (!first_id(PyList_GET_ITEM(blocks, number), &first) || !open_cursor(PyList_GET_ITEM(blocks, number), &cursor))
            return 0;
        if (range->reverse ? is_below(read_id(cursor.head), range->low) : is_below(range->high, first))
            break;
        if (!append_block(found, cursor, range))
            return 0;
    }
    return 1;
}

PyObject *read_stream_range(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *blocks, *low, *high, *found;
    Range range;
    Py_ssize_t gap = 0;
    int collects;
    if (!PyArg_ParseTuple(args, "O!SSnpi|n", &PyList_Type, &blocks, &low, &high, &range.count, &range.reverse, &range.form, &gap))
        return NULL;
    if (PyBytes_GET_SIZE(low) != ID_BYTES || PyBytes_GET_SIZE(high) != ID_BYTES)
        return PyErr_Format(PyExc_ValueError, "an ID has %d bytes", ID_BYTES);
    range.low = read_id(PyBytes_AS_STRING(low));
    range.high = read_id(PyBytes_AS_STRING(high));
    collects = PyGC_Disable(); /* so that no Python code runs while the blocks are borrowed */
    if ((found = PyList_New(0)) && !append_range(found, blocks, Py_MAX(gap, 0), &range))
        Py_SETREF(found, PyErr_Occurred() ? NULL : Py_NewRef(Py_None));
    if (collects)
        PyGC_Enable();
    return found;
}

/* ---------------------------------------------------------------- pending entries */
enum { PENDING_TIME = ID_BYTES, PENDING_COUNT = PENDING_TIME + 8, PENDING_OWNER = PENDING_COUNT + 8, PENDING_BYTES = PENDING_OWNER + 4 };

static PyObject *owner_name(PyObject *owners, const char *row)
{
    PyObject *number = PyLong_FromUnsignedLong(read32(row + PENDING_OWNER));
    PyObject *owner = number ? PyObject_GetItem(owners, number) : NULL, *name = owner ? PyObject_GetAttr(owner, name_name) : NULL;
    Py_XDECREF(number);
    Py_XDECREF(owner);
    return name;
}

static int append_pending(PyObject *found, const char *row, PyObject *owners, long long idle, uint64_t count_max)
{
    PyObject *entry = untracked(PyList_New(4)), **items = entry ? PySequence_Fast_ITEMS(entry) : NULL;
    int done = entry && (items[0] = id_object(read_id(row), 1)) && (items[1] = idle < 0 ? PyBytes_FromString("") : owner_name(owners, row)) &&
               (items[2] = PyLong_FromLongLong(idle)) && (items[3] = PyLong_FromUnsignedLongLong(Py_MIN(read64(row + PENDING_COUNT), count_max))) &&
               !PyList_Append(found, entry);
    Py_XDECREF(entry);
    return done;
}

PyObject *describe_pending(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *owners, *found;
    Py_buffer rows;
    long long most, now_ms, idle_ms;
    unsigned long long count_max;
    if (!PyArg_ParseTuple(args, "y*OLLLK", &rows, &owners, &most, &now_ms, &idle_ms, &count_max))
        return NULL;
    found = PyList_New(0);
    for (Py_ssize_t at = 0; found && rows.len - at >= PENDING_BYTES && PyList_GET_SIZE(found) < most; at += PENDING_BYTES) {
        const char *row = (const char *)rows.buf + at;
        long long at_ms = (long long)read64(row + PENDING_TIME), idle = at_ms < 0 ? -1 : at_ms < now_ms ? now_ms - at_ms : 0;
        if ((idle < 0 || idle >= idle_ms) && !append_pending(found, row, owners, idle, count_max))
            Py_CLEAR(found);
    }
    PyBuffer_Release(&rows);
    return found;
}
