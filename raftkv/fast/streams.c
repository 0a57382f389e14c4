#include "streams.h"
#include "attributes.h"
#include "containers/integers.h"
#include "handlers.h"

static LazyClass stream_class = {.module = "raftkv.store.stream", .name = "Stream"};
static Attribute gap_of_stream = {.name = "_gap"};

/* ---------------------------------------------------------------- listpack sizes (raftkv/store/listpack.py) */
int integer_bytes(int64_t number)
{
    if (number >= 0 && number < 128)
        return 2;
    return number >= -4096 && number < 4096         ? 3
           : number >= -32768 && number < 32768     ? 4
           : number >= -8388608 && number < 8388608 ? 5
           : number >= INT32_MIN && number <= INT32_MAX ? 6
                                                        : 10;
}

static Py_ssize_t element_bytes(const Arg *word)
{
    int64_t number;
    Py_ssize_t size = word->size;
    if (is_integer(word, &number))
        return integer_bytes(number);
    size += size < 64 ? 1 : size < 4096 ? 2 : 5;
    return size + back_length_bytes(size);
}

/* ---------------------------------------------------------------- the last block */
int open_block(PyObject *found, Block *block)
{
    if (!PyTuple_Check(found) || PyTuple_GET_SIZE(found) != BLOCK_PARTS)
        return 0;
    block->first = PyTuple_GET_ITEM(found, 0);
    block->fields = PyTuple_GET_ITEM(found, 1);
    block->rows = PyTuple_GET_ITEM(found, 2);
    block->data = PyTuple_GET_ITEM(found, 3);
    return PyTuple_CheckExact(block->fields) && PyByteArray_CheckExact(block->rows) && PyByteArray_CheckExact(block->data) &&
           PyByteArray_GET_SIZE(block->rows) >= HEAD_BYTES;
}

/* The arguments of an entry: alternating fields and values. */
typedef struct {
    const Arg *argv;
    int count, own; /* own: its field names differ from the block's */
} Entry;

static int has_own_fields(const Entry *entry, PyObject *fields)
{
    if (2 * PyTuple_GET_SIZE(fields) != entry->count)
        return 1;
    for (int i = 0; i < entry->count; i += 2) {
        PyObject *field = PyTuple_GET_ITEM(fields, i / 2);
        if (PyBytes_GET_SIZE(field) != entry->argv[i].size ||
            memcmp(PyBytes_AS_STRING(field), entry->argv[i].at, entry->argv[i].size))
            return 1;
    }
    return 0;
}

/* Return whether Redis would add the entry to this block (a stream node, in Redis) rather than start a new one. */
static int has_room(const Entry *entry, const Block *block)
{
    const char *head = PyByteArray_AS_STRING(block->rows);
    Py_ssize_t size = read32(head + ID_BYTES);
    for (int i = 0; i < entry->count; i++)
        size += entry->argv[i].size;
    return read32(head + ID_BYTES + 4) < BLOCK_ENTRIES && size < BLOCK_BYTES;
}

/* Return the size of the entry in a listpack. */
static uint32_t packed_bytes(const Entry *entry, const Block *block, Id id)
{
    const char *first = PyBytes_AS_STRING(block->first);
    Py_ssize_t size = 2; /* flags */
    for (int i = !entry->own; i < entry->count; i += 1 + !entry->own)
        size += element_bytes(&entry->argv[i]);
    size += integer_bytes((int64_t)(id.ms - read64(first))) + integer_bytes((int64_t)(id.sequence - read64(first + 8)));
    size += entry->own ? integer_bytes(entry->count + 4) + integer_bytes(entry->count / 2)
                       : integer_bytes(entry->count / 2 + 3);
    return (uint32_t)size;
}

static PyObject *make_block(PyObject *type, PyObject *first, PyObject *fields, PyObject *rows, PyObject *data)
{
    PyObject *created = first && fields && rows && data
                         ? PyObject_CallFunctionObjArgs(type, first, fields, rows, data, NULL)
                         : NULL;
    Py_XDECREF(first);
    Py_XDECREF(fields);
    Py_XDECREF(rows);
    Py_XDECREF(data);
    return created;
}

PyObject *bytearray_of(const char *from, Py_ssize_t size) { return PyByteArray_FromStringAndSize(from, size); }

static PyObject *own_fields(const Entry *entry)
{
    PyObject *fields = PyTuple_New(entry->count / 2);
    for (int i = 0; fields && i < entry->count; i += 2) {
        PyObject *field = bytes_of(&entry->argv[i]);
        if (field)
            PyTuple_SET_ITEM(fields, i / 2, field);
        else
            Py_CLEAR(fields);
    }
    return fields;
}

/* Create an empty block with the field names of the entry that is about to be added. */
static PyObject *begin_block(PyObject *type, const Block *before, const Entry *entry, Id id)
{
    char head[HEAD_BYTES] = {0};
    Py_ssize_t size = 7 + 3 * 2 + integer_bytes(entry->count / 2); /* listpack frame, three integers, field count */
    for (int i = 0; i < entry->count; i += 2)
        size += element_bytes(&entry->argv[i]);
    write_id(head, id);
    write_big(head + ID_BYTES, (uint64_t)size, 4);
    return make_block(type, PyBytes_FromStringAndSize(head, ID_BYTES),
                      entry->own ? own_fields(entry) : Py_NewRef(before->fields), bytearray_of(head, HEAD_BYTES),
                      bytearray_of(NULL, 0));
}

static int need_open_block(PyObject *found, Block *block)
{
    return open_block(found, block) || (PyErr_SetString(PyExc_TypeError, "expected an open block of a stream"), 0);
}

/* Seal the last block, if there is one, and start a new one. Return false on an exception. */
static int next_block(const StreamEnd *end, Block *block, Entry *entry, Id id)
{
    Py_ssize_t place = PyList_GET_SIZE(end->blocks) - 1;
    PyObject *created = begin_block(end->block_type, block, entry, id), *before = NULL;
    int done = created && need_open_block(created, block) &&
               (place < 0 || (before = PyObject_CallMethodNoArgs(PyList_GET_ITEM(end->blocks, place), name_sealed))) &&
               !PyList_Append(end->blocks, created);
    entry->own = 0;
    if (done && before)
        PyList_SetItem(end->blocks, place, before); /* takes the reference, and cannot fail */
    else
        Py_XDECREF(before);
    Py_XDECREF(created);
    return done;
}

static char *extend(PyObject *array, Py_ssize_t more)
{
    Py_ssize_t size = PyByteArray_GET_SIZE(array);
    return PyByteArray_Resize(array, size + more) ? NULL : PyByteArray_AS_STRING(array) + size;
}

static inline int line_bytes(Py_ssize_t number)
{
    int size = 4;
    while (number /= 10)
        size++;
    return size;
}

/* Write exactly line_bytes(number) bytes, and return their end. */
static inline char *put_count(char *to, char mark, Py_ssize_t number)
{
    char *end = to + line_bytes(number);
    *to = mark;
    for (char *digit = end - 3; digit > to; digit--, number /= 10)
        *digit = (char)('0' + number % 10);
    memcpy(end - 2, "\r\n", 2);
    return end;
}

static Outcome put_args(const Entry *entry, PyObject *data)
{
    char *to;
    const Arg *argv = entry->argv;
    int step = entry->own ? 1 : 2;
    Py_ssize_t size = line_bytes(entry->count / step);
    for (int i = step - 1; i < entry->count; i += step)
        size += line_bytes(argv[i].size) + argv[i].size + 2;
    if (!(to = extend(data, size)))
        return FAILED;
    to = put_count(to, '*', entry->count / step);
    for (int i = step - 1; i < entry->count; i += step) {
        to = put_count(to, '$', argv[i].size);
        memcpy(to, argv[i].at, argv[i].size);
        memcpy(to + argv[i].size, "\r\n", 2);
        to += argv[i].size + 2;
    }
    return DONE;
}

static Outcome put_entry(const Entry *entry, const Block *block, Id id)
{
    char *row, *head;
    if (put_args(entry, block->data) != DONE || !(row = extend(block->rows, ROW_BYTES)))
        return FAILED;
    head = PyByteArray_AS_STRING(block->rows);
    write_id(row, id);
    write_big(row + ID_BYTES,
              (read32(head + ID_BYTES + 8) + (uint32_t)PyByteArray_GET_SIZE(block->data)) | (entry->own ? OWN_FIELDS : 0), 4);
    write_id(head, id);
    write_big(head + ID_BYTES, read32(head + ID_BYTES) + packed_bytes(entry, block, id), 4);
    write_big(head + ID_BYTES + 4, read32(head + ID_BYTES + 4) + 1, 4);
    return DONE;
}

int append_entry(const StreamEnd *end, Id id, const Arg *words, int count)
{
    Py_ssize_t blocks = PyList_GET_SIZE(end->blocks);
    Entry entry = {words, count, 1};
    Block block = {0};
    if (blocks && !need_open_block(PyList_GET_ITEM(end->blocks, blocks - 1), &block))
        return 0;
    entry.own = !blocks || has_own_fields(&entry, block.fields);
    if (!((blocks && has_room(&entry, &block)) || next_block(end, &block, &entry, id)) || put_entry(&entry, &block, id) != DONE)
        return 0;
    write_id(end->numbers, id);
    write_big(end->numbers + ID_BYTES, read64(end->numbers + ID_BYTES) + 1, 8);
    write_big(end->numbers + ID_BYTES + 8, read64(end->numbers + ID_BYTES + 8) + 1, 8);
    return 1;
}

/* ---------------------------------------------------------------- XADD */
/* Parse XADD key [MAXLEN [= | ~] most] * ... and return the index of the star, or 0 for any other form. */
static int star_of(const Call *call, long long *most, int *about)
{
    const Arg *argv = call->argv;
    int at = 2;
    *most = -1;
    *about = 0;
    if (arg_equals(&argv[at], "MAXLEN")) {
        const Arg *sign = &argv[++at];
        if (sign->size == 1 && (*sign->at == '~' || *sign->at == '=')) {
            *about = *sign->at == '~';
            at++;
        }
        if (at + 3 >= call->count || !number_in(&argv[at++], most) || *most < 0)
            return 0;
    }
    return argv[at].size == 1 && *argv[at].at == '*' ? at : 0;
}

/* Return the number of entries of an open or a sealed block, or -1 for anything else. */
static long long entries_in(PyObject *found)
{
    Block block;
    if (open_block(found, &block))
        return (PyByteArray_GET_SIZE(block.rows) - HEAD_BYTES) / ROW_BYTES;
    return PyTuple_Check(found) && PyTuple_GET_SIZE(found) == SEALED_PARTS ? PyLong_AsLongLong(PyTuple_GET_ITEM(found, 2)) : -1;
}

/* Return the position of a stream's first block, or -1 on an exception. */
static Py_ssize_t gap_in(PyObject *stream)
{
    PyObject **gap = attribute_in(stream, &gap_of_stream);
    return gap ? PyLong_AsSsize_t(*gap) : -1;
}

/* The whole blocks from `start` to `stop`, which hold `entries`. */
typedef struct {
    Py_ssize_t start, stop;
    long long entries;
} Trim;

/* Find the blocks whose removal leaves at least `most` of `length` entries. Return false if a page is in the way. */
static int plan_trim(PyObject *blocks, long long length, long long most, Trim *trim)
{
    for (trim->stop = trim->start, trim->entries = 0; trim->stop < PyList_GET_SIZE(blocks) && length - trim->entries > most; trim->stop++) {
        long long live = entries_in(PyList_GET_ITEM(blocks, trim->stop));
        if (live < 0 || length - trim->entries - live < most || trim->entries + live > TRIM_AT_ONCE)
            return live >= 0;
        trim->entries += live;
    }
    return 1;
}

/* Do the work of Stream._trim for whole blocks. */
static Outcome trim_blocks(PyObject *stream, PyObject *blocks, char *numbers, Trim trim)
{
    int closes = trim.stop * GAP_SHARE > PyList_GET_SIZE(blocks);
    PyObject *gap = PyLong_FromSsize_t(closes ? 0 : trim.stop);
    int failed = !gap || (closes && PyList_SetSlice(blocks, 0, trim.stop, NULL)) || set_attribute(stream, &gap_of_stream, gap);
    Py_XDECREF(gap);
    if (failed)
        return FAILED;
    while (!closes && trim.start < trim.stop)
        PyList_SetItem(blocks, trim.start++, Py_NewRef(Py_None));
    write_big(numbers + ID_BYTES, read64(numbers + ID_BYTES) - (uint64_t)trim.entries, 8);
    return DONE;
}

static inline char *digits_before(char *end, uint64_t number)
{
    do
        *--end = (char)('0' + number % 10);
    while (number /= 10);
    return end;
}

static Outcome reply_id(Run *run, Id id)
{
    char text[2 * LINE_MAX_BYTES];
    char *end = text + sizeof text, *at = digits_before(end, id.sequence);
    *--at = '-';
    at = digits_before(at, id.ms);
    return put_string(&run->replies, at, end - at) ? DONE : FALLBACK;
}

int is_stream(PyObject *value) { return has_class(value, &stream_class); }

/* Return the next ID after `before`, even if the clock is behind it. */
static inline Id next_id(Id before, long long now_ms)
{
    return (uint64_t)now_ms > before.ms ? (Id){(uint64_t)now_ms, 0} : (Id){before.ms, before.sequence + 1};
}

static inline int are_stream_parts(PyObject *counts, PyObject *blocks)
{
    return counts && blocks && PyByteArray_CheckExact(counts) && PyByteArray_GET_SIZE(counts) == COUNTS_BYTES && PyList_CheckExact(blocks);
}

static inline int has_blocks(PyObject *counts, PyObject *blocks) { return are_stream_parts(counts, blocks) && PyList_GET_SIZE(blocks); }

int open_stream_end(PyObject *stream, PyObject *block_type, StreamEnd *end)
{
    PyObject *counts = is_stream(stream) ? borrow_attr(stream, name_counts) : NULL, *blocks = counts ? borrow_attr(stream, name_blocks) : NULL;
    if (!are_stream_parts(counts, blocks))
        return 0;
    *end = (StreamEnd){blocks, block_type, PyByteArray_AS_STRING(counts)};
    return 1;
}

/* Return whether Python has to trim after one more entry: to read a page, or to log for a savepoint. Appending needs no
   logging: see _Saved in raftkv/store/stream.py. */
static int needs_python(const Run *run, PyObject *stream, PyObject *blocks, long long length, long long most, Trim *trim)
{
    if ((trim->start = gap_in(stream)) < 0 || !plan_trim(blocks, length + 1, most, trim))
        return 1;
    return trim->stop > trim->start && (run->savepoint || borrow_attr(stream, name_saved) != Py_None);
}

int save_stream_end(PyObject *stream, PyObject *log)
{
    PyObject *counts = borrow_attr(stream, name_counts), *blocks = borrow_attr(stream, name_blocks), *last, *function, *end, *step;
    char packed[COUNTS_BYTES + HEAD_BYTES + 3 * 8], *sizes = packed + COUNTS_BYTES + HEAD_BYTES; /* _END in stream.py */
    Py_ssize_t gap = gap_in(stream);
    Block block;
    int saved;
    if (gap < 0 || !has_blocks(counts, blocks) || !open_block(last = PyList_GET_ITEM(blocks, PyList_GET_SIZE(blocks) - 1), &block))
        return !PyErr_Occurred(); /* xadd() will fall back */
    memcpy(packed, PyByteArray_AS_STRING(counts), COUNTS_BYTES);
    memcpy(packed + COUNTS_BYTES, PyByteArray_AS_STRING(block.rows), HEAD_BYTES);
    write_big(sizes, (uint64_t)PyByteArray_GET_SIZE(block.rows), 8);
    write_big(sizes + 8, (uint64_t)PyByteArray_GET_SIZE(block.data), 8);
    write_big(sizes + 16, (uint64_t)(PyList_GET_SIZE(blocks) - gap), 8);
    function = PyObject_GetAttr(stream_class.type, name_undo_appends);
    end = function ? PyBytes_FromStringAndSize(packed, sizeof packed) : NULL;
    step = end ? PyTuple_Pack(4, function, stream, last, end) : NULL;
    saved = step && !PyList_Append(log, step);
    Py_XDECREF(step);
    Py_XDECREF(end);
    Py_XDECREF(function);
    return saved;
}

Outcome xadd(Run *run, const Call *call)
{
    PyObject *stream, *last;
    StreamEnd end;
    Block block;
    Trim trim;
    long long most, length;
    int about, star = star_of(call, &most, &about);
    Entry entry = {call->argv + star + 1, call->count - star - 1, 0};
    Id id;
    if (!star || entry.count < 2 || entry.count % 2 || find(run, call, &stream) != DONE || !stream || !open_stream_end(stream, NULL, &end) ||
        !PyList_GET_SIZE(end.blocks) || !open_block(last = PyList_GET_ITEM(end.blocks, PyList_GET_SIZE(end.blocks) - 1), &block))
        return PyErr_Occurred() ? FAILED : FALLBACK;
    length = (long long)read64(end.numbers + ID_BYTES);
    if (read64(end.numbers + 8) == UINT64_MAX || (most >= 0 && length >= most && (!about || needs_python(run, stream, end.blocks, length, most, &trim))))
        return PyErr_Occurred() ? FAILED : FALLBACK;
    id = next_id((Id){read64(end.numbers), read64(end.numbers + 8)}, run->now_ms);
    if (reply_id(run, id) != DONE)
        return FALLBACK;
    end.block_type = (PyObject *)Py_TYPE(last);
    if (!append_entry(&end, id, entry.argv, entry.count))
        return FAILED;
    note_container_changed(run, call);
    if (most < 0 || length < most)
        return DONE;
    (void)plan_trim(end.blocks, length + 1, most, &trim); /* the last block has changed */
    return trim.stop > trim.start ? trim_blocks(stream, end.blocks, end.numbers, trim) : DONE;
}
