/* The caller must prevent changes to a container that is being packed, also during a pause. */
#include "packing.h"
#include "../module.h"

enum {
    PIECE_ROWS = 1024, /* these two as in plain_parts.py */
    PIECE_BYTES = 256 * 1024,
    LIST_SEEKS = 16,
};

static int check_container(PyObject *given)
{
    if (is_list(given) || PyObject_TypeCheck(given, &HashValueType) || PyObject_TypeCheck(given, &IndexedSetType) || PyObject_TypeCheck(given, &ZSetType))
        return 1;
    return (PyErr_Format(PyExc_TypeError, "a container is needed, not %s", Py_TYPE(given)->tp_name), 0);
}

/* ---------------------------------------------------------------- the rows of any container */
typedef struct {
    int is_list;
    Second second;
    size_t left;
    Element name, value; /* of the last row, valid until the next */
    char score[SCORE_BYTES];
    Spot spot;
    Walk walk;
} Rows;

static inline void rows_from(Rows *rows, PyObject *container, size_t start)
{
    size_t count = (rows->is_list = is_list(container)) ? ((List *)container)->count : ((Table *)container)->count;
    rows->second = second_of(container);
    rows->left = count - Py_MIN(start, count);
    rows->value = EMPTY_ELEMENT;
    rows->spot = rows->is_list && rows->left ? list_seek((List *)container, start) : (Spot){0};
    if (!rows->is_list)
        walk_from(&rows->walk, (Table *)container, BY_ORDER, start);
}

static inline void next_row(Rows *rows)
{
    const uint8_t *row;
    rows->left--;
    if (rows->is_list) {
        rows->name = list_next(&rows->spot);
        return;
    }
    rows->name = decode_element(row = walk_next(&rows->walk));
    if (rows->second == A_VALUE) {
        rows->value = row_value(row);
    } else if (rows->second == A_SCORE) {
        double score = row_score(row);
        uint64_t bits;
        memcpy(&bits, &score, sizeof bits);
        store_little(rows->score, bits, SCORE_BYTES);
        rows->value = (Element){rows->score, SCORE_BYTES, NULL};
    }
}

/* ---------------------------------------------------------------- whole containers */
/* `length_at` is the offset of the next length in the buffer. */
static inline int append_part(Buffer *buffer, Py_ssize_t *length_at, Element part)
{
    store_little(PyBytes_AS_STRING(buffer->bytes) + *length_at, part.size, LENGTH_BYTES);
    *length_at += LENGTH_BYTES;
    return append(buffer, part);
}

/* The rows of a small hash or set of short strings are its parts already, each behind a length of one byte. */
static int append_short_parts(Buffer *buffer, const Table *table, size_t parts)
{
    enum { STRIDE = 16 }; /* moving this many bytes at once needs no branch on the length */
    char *lengths = extend(buffer, LENGTH_BYTES * parts + table->size - parts + STRIDE), *to;
    if (!lengths)
        return 0;
    to = lengths + LENGTH_BYTES * parts;
    for (const uint8_t *at = table->rows, *end = at + table->size; at < end;) {
        size_t size = *at++;
        lengths = store_little(lengths, size, LENGTH_BYTES);
        if (size <= STRIDE && end - at >= STRIDE)
            memcpy(to, at, STRIDE);
        else
            store_bytes(to, (const char *)at, size);
        at += size;
        to += size;
    }
    buffer->size -= STRIDE;
    return 1;
}

int append_packed(Buffer *buffer, PyObject *container)
{
    const Table *table = (Table *)container;
    Py_ssize_t length_at = buffer->size + LENGTH_BYTES, parts;
    Rows rows;
    rows_from(&rows, container, 0);
    parts = rows.second == A_VALUE ? 2 * rows.left : rows.left;
    if (!append_number(buffer, parts, LENGTH_BYTES))
        return 0;
    if (parts && !rows.is_list && rows.second != A_SCORE && !table->is_indexed && !table->width && !table->had_references)
        return append_short_parts(buffer, table, parts);
    if (!extend(buffer, LENGTH_BYTES * parts))
        return 0;
    while (rows.left) {
        next_row(&rows);
        if (!append_part(buffer, &length_at, rows.name) || (rows.second == A_VALUE && !append_part(buffer, &length_at, rows.value)) || !pause_at(rows.left))
            return 0;
    }
    if (rows.second == A_SCORE)
        for (rows_from(&rows, container, 0); rows.left;) {
            next_row(&rows);
            if (!append(buffer, rows.value) || !pause_at(rows.left))
                return 0;
        }
    return 1;
}

PyObject *pack_container(PyObject *module, PyObject *container)
{
    Buffer buffer = {0};
    if (is_list(container) && Py_TYPE(container)->tp_iter != ListValueType.tp_iter)
        return pack_parts(module, container); /* a subclass has the elements that its digest sees */
    if (check_container(container) && append_packed(&buffer, container))
        return join_buffers(&buffer, 1);
    Py_XDECREF(buffer.bytes);
    return NULL;
}

/* ---------------------------------------------------------------- pieces */
typedef struct {
    char *lengths, *contents;
} NewColumn;

static inline void put_part(NewColumn *column, Element part)
{
    column->lengths = store_little(column->lengths, part.size, LENGTH_BYTES);
    column->contents = store_bytes(column->contents, part.at, part.size);
}

static PyObject *next_piece(Rows *rows)
{
    size_t count = 0, name_bytes = 0, value_bytes = 0, parts;
    NewColumn names, values;
    PyObject *piece;
    for (Rows ahead = *rows; ahead.left && count < PIECE_ROWS; count++) {
        next_row(&ahead);
        if (count && name_bytes + value_bytes + ahead.name.size + ahead.value.size > PIECE_BYTES)
            break;
        name_bytes += ahead.name.size;
        value_bytes += ahead.value.size;
    }
    parts = rows->second ? 2 * count : count;
    if (!(piece = PyBytes_FromStringAndSize(NULL, LENGTH_BYTES * (1 + parts) + name_bytes + value_bytes)))
        return NULL;
    names.lengths = store_little(PyBytes_AS_STRING(piece), parts, LENGTH_BYTES);
    names.contents = names.lengths + LENGTH_BYTES * parts;
    values = (NewColumn){names.lengths + LENGTH_BYTES * count, names.contents + name_bytes};
    while (count--) {
        next_row(rows);
        put_part(&names, rows->name);
        if (rows->second)
            put_part(&values, rows->value);
    }
    return piece;
}

/* The iterator keeps only an index, so a change between two steps cannot leave it with a dangling pointer. Finding an
 * index takes linear time in a list, which is therefore packed ahead, in batches of 1 / LIST_SEEKS of its memory. */
typedef struct {
    PyObject_HEAD
    PyObject *container, *batch;
    Py_ssize_t taken; /* of the batch */
    size_t start;     /* of the next batch */
} Pieces;

static int next_batch(Pieces *self)
{
    PyObject *batch = PyList_New(0);
    Py_ssize_t room = is_list(self->container) ? list_memory((List *)self->container) / LIST_SEEKS : 0;
    size_t left;
    Rows rows;
    Py_CLEAR(self->batch);
    rows_from(&rows, self->container, self->start);
    for (left = rows.left; batch && rows.left && room >= 0;) {
        PyObject *piece = next_piece(&rows);
        if (piece && !PyList_Append(batch, piece) && pause_loop())
            room -= PyBytes_GET_SIZE(piece);
        else
            Py_CLEAR(batch);
        Py_XDECREF(piece);
    }
    if (!batch)
        return 0;
    Py_XSETREF(self->batch, batch);
    self->taken = 0;
    self->start += left - rows.left;
    return 1;
}

static inline int has_piece(const Pieces *self) { return self->batch && self->taken < PyList_GET_SIZE(self->batch); }

static PyObject *Pieces_next(Pieces *self)
{
    return has_piece(self) || (next_batch(self) && has_piece(self)) ? Py_NewRef(PyList_GET_ITEM(self->batch, self->taken++)) : NULL;
}

static void Pieces_dealloc(Pieces *self)
{
    Py_DECREF(self->container);
    Py_XDECREF(self->batch);
    PyObject_Free(self);
}

PyTypeObject PiecesType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.Pieces",
    .tp_basicsize = sizeof(Pieces),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)Pieces_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)Pieces_next,
};

PyObject *split_container(PyObject *Py_UNUSED(module), PyObject *container)
{
    Pieces *self = check_container(container) ? (Pieces *)PyType_GenericAlloc(&PiecesType, 0) : NULL;
    if (self)
        self->container = Py_NewRef(container);
    return (PyObject *)self;
}
