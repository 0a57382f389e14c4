/* Builds containers from their serialized form, which may be damaged. A function that returns int returns false on an
 * exception, and its container must then be dropped. */
#include "../module.h"
#include "integers.h"
#include "packing.h"
#include "table_build.h"

enum { CHUNK_ROWS = 64 }; /* CHUNK_MAX in chunks.c */

/* ---------------------------------------------------------------- input */
/* The rows that have yet to be added. All their lengths have been checked. */
typedef struct {
    size_t left;
    Column names, values;
    int alternates; /* the values are among the names */
    const char *scores;
} Input;

static int read_whole(Input *input, Second second, Element rest)
{
    Py_ssize_t parts = take_parts(&rest, &input->names);
    if (parts < 0)
        return 0;
    input->alternates = second == A_VALUE;
    input->left = input->alternates ? parts / 2 : parts;
    input->scores = rest.at;
    return (rest.size == (second == A_SCORE ? SCORE_BYTES * parts : 0) && !(input->alternates && parts % 2)) || damaged("a packed value has a wrong size");
}

static int read_piece(Input *input, Second second, Element rest)
{
    Py_ssize_t parts = take_parts(&rest, &input->names);
    if (parts < 0)
        return 0;
    if (rest.size || (second && parts % 2))
        return damaged("a piece of a large value has an incomplete row");
    input->left = second ? parts / 2 : parts;
    input->values = input->names;
    for (size_t i = 0; second && i < input->left; i++)
        (void)column_next(&input->values, LENGTH_BYTES);
    input->scores = input->values.contents;
    for (size_t i = 0; second == A_SCORE && i < input->left; i++)
        if (column_next(&input->values, LENGTH_BYTES).size != SCORE_BYTES)
            return damaged("a score has a wrong size");
    return 1;
}

typedef struct {
    Element name, value;
    char score[SCORE_BYTES];
} Row;

/* A score becomes the value that row_score() reads: its big-endian bytes without trailing zeros. */
static inline int take_row(Input *input, int kind, Row *row)
{
    input->left--;
    row->name = column_next(&input->names, LENGTH_BYTES);
    row->value = kind == HASH_TABLE ? column_next(input->alternates ? &input->names : &input->values, LENGTH_BYTES) : EMPTY_ELEMENT;
    if (kind == SCORE_TABLE) {
        uint64_t bits = load_little(input->scores, SCORE_BYTES);
        double score;
        memcpy(&score, &bits, sizeof score);
        input->scores += SCORE_BYTES;
        store_little(row->score, __builtin_bswap64(bits), SCORE_BYTES);
        row->value = (Element){row->score, score == 0 ? 0 : SCORE_BYTES - __builtin_ctzll(bits) / 8, NULL};
        return !isnan(score) || damaged("a score is not a number");
    }
    return 1;
}

/* Like encode_element(), without a call for a short string. */
static inline size_t encode_part(uint8_t *to, Element part)
{
    if (part.size > INLINE_MAX)
        return encode_element(to, part);
    *to = (uint8_t)part.size;
    store_bytes((char *)to + 1, part.at, part.size);
    return 1 + part.size;
}

static inline size_t encode_next_row(Table *table, void *input, uint8_t *to)
{
    Row row;
    size_t first = take_row(input, table->kind, &row) ? encode_part(to, row.name) : 0, second;
    if (row.name.size > INLINE_MAX || row.value.size > INLINE_MAX)
        table->had_references = 1;
    if (!first || table->kind == SET_TABLE)
        return first;
    if (!(second = encode_part(to + first, row.value)))
        release_elements(to, first);
    return second ? first + second : 0;
}

/* ---------------------------------------------------------------- lists */
/* `last` is the list's last chunk. */
static int append_chunks(List *list, Chunk **last, int is_linked, Input *input)
{
    if (input->left > UINT32_MAX - list->count)
        return (PyErr_NoMemory(), 0);
    for (size_t chunks = 1; input->left; chunks++) {
        uint8_t run[CHUNK_ROWS * ENCODED_MAX];
        size_t count = Py_MIN(input->left, CHUNK_ROWS), size = 0, added = 1, referenced = 0;
        for (size_t i = 0; added && i < count; i++) {
            Element element = column_next(&input->names, LENGTH_BYTES);
            size += added = encode_part(run + size, element);
            referenced += element.size > INLINE_MAX ? sized_string_bytes(element.size) : 0;
        }
        if (!added || !(*last = add_chunk(list, *last, is_linked, run, size, count)))
            return (release_elements(run, size), 0);
        input->left -= count;
        list->count += count;
        list->grains += referenced / GRAIN;
        if (chunks % (PAUSE_EVERY / CHUNK_ROWS) == 0 && !pause_loop())
            return 0;
    }
    return 1;
}

/* ---------------------------------------------------------------- small tables */
/* Check up to PACKED_ROWS_MAX names with a hash table. At worst, it compares as many as inserting them would. */
static int check_distinct(Input input)
{
    Element names[PACKED_ROWS_MAX];
    uint16_t buckets[16 * PACKED_ROWS_MAX]; /* positions plus 1 */
    int bits = 64 - __builtin_clzll(8 * input.left);
    memset(buckets, 0, sizeof *buckets << bits);
    for (size_t count = 0; count < input.left;) {
        Element name = names[count] = column_next(&input.names, LENGTH_BYTES);
        uint32_t at = crc32_of(name) >> (32 - bits);
        for (; buckets[at]; at = (at + 1) & ((1 << bits) - 1))
            if (!compare_elements(names[buckets[at] - 1], name))
                return repeated_name();
        buckets[at] = (uint16_t)++count;
        if (input.alternates)
            (void)column_next(&input.names, LENGTH_BYTES);
    }
    return 1;
}

/* These two leave the table empty if the rows cannot have their form. */
static int pack_integers(Table *table, Input input)
{
    int64_t numbers[PACKED_ROWS_MAX];
    uint8_t *rows = (uint8_t *)numbers;
    int width = 0;
    for (size_t i = 0; i < input.left; i++) {
        Element name = column_next(&input.names, LENGTH_BYTES);
        if (!is_integer(&(Arg){name.at, name.size}, &numbers[i]))
            return 1;
        width = Py_MAX(width, width_of(numbers[i]));
    }
    for (size_t i = 0; i < input.left; i++)
        if (width == 2)
            memcpy(rows + 2 * i, &(int16_t){(int16_t)numbers[i]}, 2);
        else if (width == 4)
            memcpy(rows + 4 * i, &(int32_t){(int32_t)numbers[i]}, 4);
    if (!splice_rows(table, 0, 0, rows, input.left * width))
        return 0;
    table->count = (uint32_t)input.left;
    table->width = width;
    return 1;
}

static int pack_strings(Table *table, Input input)
{
    uint8_t rows[PACKED_BYTES_MAX + ROW_BYTES_MAX];
    size_t count = input.left, size = 0, added = 1;
    if (count > packed_rows_max(table))
        return 1;
    while (added && input.left && size <= PACKED_BYTES_MAX)
        size += added = encode_next_row(table, &input, rows + size);
    if (!added || size > PACKED_BYTES_MAX || !splice_rows(table, 0, 0, rows, size))
        return (release_elements(rows, size), size > PACKED_BYTES_MAX);
    table->count = (uint32_t)count;
    return 1;
}

/* ---------------------------------------------------------------- whole containers */
static int fill_table(Table *table, Input *input)
{
    if (input->left <= PACKED_ROWS_MAX &&
        !(check_distinct(*input) && (table->kind != SET_TABLE || pack_integers(table, *input)) && (table->count || pack_strings(table, *input))))
        return 0;
    return table->count || (append_rows(table, input->left, encode_next_row, input) && sort_rows(table));
}

static inline PyObject *new_container(PyTypeObject *type)
{
    PyObject *container;
    if (type != &HashValueType && type != &ListValueType && type != &IndexedSetType && type != &ZSetType)
        return PyErr_Format(PyExc_TypeError, "the class of a container is needed");
    if ((container = type->tp_alloc(type, 0)) && type != &ListValueType)
        ((Table *)container)->kind = type == &HashValueType ? HASH_TABLE : type == &IndexedSetType ? SET_TABLE : SCORE_TABLE;
    return container;
}

/* An unsorted table must not reach the queue of containers that are freed later. */
static void drop_container(PyObject **container)
{
    if (*container && is_table(*container) && ((Table *)*container)->is_indexed) {
        Table *table = (Table *)*container;
        if (indexes_of(table)->by_name.size < table->count || (table->kind == SCORE_TABLE && indexes_of(table)->by_score.size < table->count))
            table_clear(table);
    }
    Py_CLEAR(*container);
}

PyObject *read_packed(PyTypeObject *type, Element packed)
{
    PyObject *container = new_container(type);
    Input input = {0};
    Chunk *last = NULL;
    if (!container || !read_whole(&input, second_of(container), packed) ||
        (input.left && !(is_table(container) ? fill_table((Table *)container, &input) : append_chunks((List *)container, &last, input.left > CHUNK_ROWS, &input))))
        drop_container(&container);
    return container;
}

PyObject *unpack_container(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyTypeObject *type;
    Element packed = EMPTY_ELEMENT;
    return PyArg_ParseTuple(args, "Oy#", &type, &packed.at, &packed.size) ? read_packed(type, packed) : NULL;
}

/* ---------------------------------------------------------------- pieces */
typedef struct {
    PyObject_HEAD
    PyObject *container; /* NULL during a call, and after an exception or finish() */
    Chunk *last;
    int may_block, is_unsorted;
} Builder;

static int insert_rows(Table *table, Input *input)
{
    for (Row row; input->left;) {
        int is_new = pause_at(input->left) && take_row(input, table->kind, &row) ? table_put(table, row.name, row.value) : -1;
        if (is_new <= 0)
            return !is_new && repeated_name();
    }
    return 1;
}

static int add_rows(Builder *self, PyObject *container, Input *input)
{
    Table *table = (Table *)container;
    if (!is_table(container))
        return append_chunks((List *)container, &self->last, 1, input);
    self->is_unsorted |= self->may_block && !table->count && input->left > PACKED_ROWS_MAX;
    return self->is_unsorted ? append_rows(table, input->left, encode_next_row, input) : insert_rows(table, input);
}

static PyObject *take_container(Builder *self)
{
    PyObject *container = self->container;
    self->container = NULL;
    return container ? container : PyErr_Format(PyExc_ValueError, "the builder has finished or failed");
}

static PyObject *Builder_add(Builder *self, PyObject *given)
{
    Element piece;
    Input input = {0};
    PyObject *container = read_element(given, &piece) ? take_container(self) : NULL;
    if (!container || !read_piece(&input, second_of(container), piece) || !add_rows(self, container, &input))
        return (drop_container(&container), NULL);
    self->container = container;
    Py_RETURN_NONE;
}

static PyObject *Builder_finish(Builder *self, PyObject *Py_UNUSED(none))
{
    PyObject *container = take_container(self);
    if (container && self->is_unsorted && !sort_rows((Table *)container))
        drop_container(&container);
    return container;
}

static PyObject *Builder_new(PyTypeObject *type, PyObject *args, PyObject *named)
{
    static char *keywords[] = {"", "may_block", NULL};
    PyTypeObject *kind;
    int may_block = 0;
    Builder *self = PyArg_ParseTupleAndKeywords(args, named, "O|$p", keywords, &kind, &may_block) ? (Builder *)type->tp_alloc(type, 0) : NULL;
    if (self && (self->container = new_container(kind)))
        self->may_block = may_block;
    else
        Py_CLEAR(self);
    return (PyObject *)self;
}

static void Builder_dealloc(Builder *self)
{
    drop_container(&self->container);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef BUILDER_METHODS[] = {METHOD("add", Builder_add, METH_O), METHOD("finish", Builder_finish, METH_NOARGS), {NULL, NULL, 0, NULL}};

PyTypeObject ContainerBuilderType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ContainerBuilder",
    .tp_basicsize = sizeof(Builder),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = Builder_new,
    .tp_dealloc = (destructor)Builder_dealloc,
    .tp_methods = BUILDER_METHODS,
};
