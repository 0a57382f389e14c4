/* HashValue, IndexedSet and ZSet, the Python types of table.h. hashes.py, sets.py and zsets.py document them. */
#include "containers.h"
#include "iteration.h"
#include "long_walk.h"
#include "sweep.h"
#include "table_build.h"

/* ZSet.scores, a read-only mapping in insertion order. */
typedef struct {
    PyObject_HEAD
    Table *table;
} Scores;

static inline Table *table_behind(PyObject *self) { return Py_IS_TYPE(self, &ScoresType) ? ((Scores *)self)->table : (Table *)self; }

/* ---------------------------------------------------------------- rows as objects */
enum { ROW_NAMES = 1, ROW_VALUES = 2, ROW_PAIRS = ROW_NAMES | ROW_VALUES, ROWS_SORTED = 4 };

static PyObject *row_object(const Table *table, const uint8_t *row, int what)
{
    PyObject *name, *value, *pair;
    if (!(what & ROW_VALUES))
        return bytes_of_element(decode_element(row));
    value = table->kind == SCORE_TABLE ? PyFloat_FromDouble(row_score(row)) : bytes_of_element(row_value(row));
    if (!value || !(what & ROW_NAMES))
        return value;
    name = bytes_of_element(decode_element(row));
    pair = name ? PyTuple_Pack(2, name, value) : NULL;
    if (pair)
        PyObject_GC_UnTrack(pair); /* it cannot be part of a cycle */
    Py_XDECREF(name);
    Py_DECREF(value);
    return pair;
}

static PyObject *fetch_rows(PyObject *owner, Py_ssize_t start, Py_ssize_t stop, int what)
{
    PyObject *items = PyList_New(stop - start);
    LongWalk walk;
    long_walk_from(&walk, (Table *)owner, what & ROWS_SORTED ? BY_SCORE : BY_ORDER, start, stop);
    for (Py_ssize_t i = 0; items && i < stop - start; i++) {
        PyObject *item = row_object((Table *)owner, long_walk_next(&walk), what);
        if (item)
            PyList_SET_ITEM(items, i, item);
        else
            Py_CLEAR(items);
    }
    return items;
}

static inline Span whole_table(Table *table, int what) { return (Span){(PyObject *)table, fetch_rows, &table->count, 0, table->count, what, 0}; }

static PyObject *iterate_rows(PyObject *self, int what)
{
    Table *table = table_behind(self);
    return iterate_span(whole_table(table, what), table->is_indexed ? FIRST_BATCH : PACKED_ROWS_MAX);
}

static PyObject *slice_rows(Table *self, PyObject *const *args, Py_ssize_t nargs, int what)
{
    Span span = whole_table(self, what);
    return read_span(args, nargs, self->count, &span.start, &span.stop) ? list_span(span) : NULL;
}

static PyObject *object_at(Table *self, PyObject *position, int what)
{
    Py_ssize_t rank = PyLong_AsSsize_t(position);
    Walk walk;
    return check_index(rank, self->count) ? row_object(self, row_at(&walk, self, what & ROWS_SORTED ? BY_SCORE : BY_ORDER, rank), what) : NULL;
}

/* Return the addresses of all rows, or NULL on an exception. A table of integers has none. */
static const uint8_t **list_rows(const Table *table, Order order)
{
    const uint8_t **rows = PyMem_Malloc(table->count * sizeof *rows);
    Walk walk;
    if (!rows)
        return (PyErr_NoMemory(), NULL);
    walk_from(&walk, table, order, 0);
    for (size_t rank = 0; rank < table->count;) {
        rows[rank] = walk_next(&walk);
        if (!pause_after(&rank))
            return (PyMem_Free(rows), NULL);
    }
    return rows;
}

static PyObject *objects_at(Table *self, PyObject *positions, int what)
{
    enum { LISTED_SHARE = 16 }; /* finding one row costs as much as listing this many */
    PyObject *items = PySequence_List(positions);
    size_t count = items ? PyList_GET_SIZE(items) : 0;
    const uint8_t **rows = NULL;
    if (count > (self->is_indexed ? self->count / LISTED_SHARE : 1) && !self->width && !(rows = list_rows(self, what & ROWS_SORTED ? BY_SCORE : BY_ORDER)))
        Py_CLEAR(items);
    for (size_t at = 0; items && at < count;) {
        PyObject *position = PyList_GET_ITEM(items, at), *item = NULL;
        Py_ssize_t rank = PyLong_AsSsize_t(position);
        if (check_index(rank, self->count))
            item = rows ? row_object(self, rows[rank], what) : object_at(self, position, what);
        if (!item || PyList_SetItem(items, at, item) || !pause_after(&at))
            Py_CLEAR(items);
    }
    PyMem_Free(rows);
    return items;
}

static PyObject *Table_names_at(Table *self, PyObject *positions) { return objects_at(self, positions, ROW_NAMES); }

/* Like a dict, a table does not have a name of another type. */
static inline Place find_object(const Table *table, PyObject *name)
{
    return PyBytes_Check(name) ? table_find(table, element_of_bytes(name)) : (Place){0};
}

/* ---------------------------------------------------------------- all three types */
static PyObject *Table_new(PyTypeObject *type, PyObject *Py_UNUSED(args), PyObject *Py_UNUSED(named))
{
    Table *self = (Table *)type->tp_alloc(type, 0);
    if (self)
        self->kind = PyType_IsSubtype(type, &HashValueType) ? HASH_TABLE : PyType_IsSubtype(type, &IndexedSetType) ? SET_TABLE : SCORE_TABLE;
    return (PyObject *)self;
}

static void Table_dealloc(Table *self)
{
    free_later_if_large(self, NULL);
    table_clear(self);
    Py_TYPE(self)->tp_free(self);
}

static int add_item(PyObject *self, PyObject *item);

/* Add the items of a mapping or an iterable. Return the number of new rows, or -1. */
static Py_ssize_t update_table(PyObject *self, PyObject *given)
{
    int is_mapping = ((Table *)self)->kind != SET_TABLE && !PyList_CheckExact(given) && !PyIter_Check(given) &&
                     (PyDict_Check(given) || PyObject_HasAttr(given, name_items));
    PyObject *items = is_mapping ? PyObject_CallMethodNoArgs(given, name_items) : Py_NewRef(given);
    Py_ssize_t added = items ? add_all(self, items, add_item) : -1;
    Py_XDECREF(items);
    return added;
}

static int Table_init(PyObject *self, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *given = NULL;
    Table *table = (Table *)self;
    if (!PyArg_UnpackTuple(args, Py_TYPE(self)->tp_name, 0, 1, &given))
        return -1;
    /* A sorted set iterates by score, so only its Scores have the order of a copy. */
    if (given && !table->rows && (table->kind == SCORE_TABLE ? Py_IS_TYPE(given, &ScoresType) : is_table(given)) &&
        table_behind(given)->kind == table->kind && !table_behind(given)->is_indexed)
        return copy_rows(table, table_behind(given), 0) ? 0 : -1;
    return !given || update_table(self, given) >= 0 ? 0 : -1;
}

static int put_objects(Table *self, PyObject *name, PyObject *value)
{
    Element key, content = EMPTY_ELEMENT;
    double score;
    if (!read_element(name, &key))
        return -1;
    if (self->kind != SCORE_TABLE)
        return !value || read_element(value, &content) ? table_put(self, key, content) : -1;
    score = PyFloat_AsDouble(value);
    return score == -1 && PyErr_Occurred() ? -1 : table_put_score(self, table_find(self, key), key, score);
}

static int add_item(PyObject *self, PyObject *item)
{
    if (((Table *)self)->kind == SET_TABLE)
        return put_objects((Table *)self, item, NULL);
    if (PyTuple_Check(item) && PyTuple_GET_SIZE(item) == 2)
        return put_objects((Table *)self, PyTuple_GET_ITEM(item, 0), PyTuple_GET_ITEM(item, 1));
    PyErr_SetString(PyExc_TypeError, "expected tuples of two items");
    return -1;
}

/* An EncodeRow for an iterator over members, or over members with their scores. */
static size_t encode_next_item(Table *table, void *items, uint8_t *to)
{
    PyObject *item = PyIter_Next(items), *member = item;
    Element name;
    size_t size = 0;
    double score = 0;
    if (!item)
        return PyErr_Occurred() ? 0 : (PyErr_SetString(PyExc_ValueError, "fewer items than their length says"), 0);
    if (table->kind == SCORE_TABLE && !(PyTuple_Check(item) && PyTuple_GET_SIZE(item) == 2)) {
        PyErr_SetString(PyExc_TypeError, "expected tuples of two items");
    } else if (table->kind == SCORE_TABLE) {
        member = PyTuple_GET_ITEM(item, 0);
        score = PyFloat_AsDouble(PyTuple_GET_ITEM(item, 1)) + 0.0; /* -0.0 becomes 0.0 */
    }
    if (!PyErr_Occurred() && read_element(member, &name) && (size = encode_element(to, name)))
        table->had_references |= name.size > INLINE_MAX;
    Py_DECREF(item);
    if (size && table->kind == SCORE_TABLE) { /* as row_score() reads it */
        uint8_t *length = to + size++;
        uint64_t bits;
        memcpy(&bits, &score, sizeof bits);
        for (*length = 0; bits; bits <<= 8, ++*length)
            to[size++] = (uint8_t)(bits >> 56);
    }
    return size;
}

static PyObject *Table_from_distinct(PyTypeObject *type, PyObject *given)
{
    Py_ssize_t count = PyObject_Size(given);
    PyObject *items = count < 0 ? NULL : PyObject_GetIter(given), *self = items ? Table_new(type, NULL, NULL) : NULL;
    Table *table = (Table *)self;
    if (self && !(count <= PACKED_ROWS_MAX ? add_all(self, items, add_item) >= 0 : append_rows(table, count, encode_next_item, items) && sort_rows(table))) {
        table_clear(table);
        Py_CLEAR(self);
    }
    Py_XDECREF(items);
    return self;
}

static Py_ssize_t Table_length(PyObject *self) { return table_behind(self)->count; }

static int Table_contains(PyObject *self, PyObject *name) { return find_object(table_behind(self), name).row != NULL; }

static PyObject *Table_iter(PyObject *self) { return iterate_rows(self, ROW_NAMES); }

static PyObject *Table_memory(Table *self, PyObject *Py_UNUSED(samples)) { return PyLong_FromSize_t(table_memory(self)); }

static PyObject *Table_remove(Table *self, PyObject *name)
{
    return PyBool_FromLong(PyBytes_Check(name) && table_remove(self, element_of_bytes(name)));
}

/* Remove a row, and return the object that was made of it. Nothing is removed if that is NULL. */
static PyObject *remove_returned(Table *self, PyObject *item)
{
    if (item)
        (void)table_remove(self, element_of_bytes(PyTuple_Check(item) ? PyTuple_GET_ITEM(item, 0) : item));
    return item;
}

static PyObject *Table_popitem(Table *self, PyObject *Py_UNUSED(none))
{
    Walk walk;
    if (!self->count)
        return PyErr_Format(PyExc_KeyError, "the container is empty");
    return remove_returned(self, row_object(self, row_at(&walk, self, BY_ORDER, self->count - 1), ROW_PAIRS));
}

PyObject *copy_table(const Table *source, int detach)
{
    PyObject *copy = Table_new(source->kind == HASH_TABLE ? &HashValueType : source->kind == SET_TABLE ? &IndexedSetType : &ZSetType, NULL, NULL);
    if (copy && !copy_rows((Table *)copy, source, detach))
        Py_CLEAR(copy);
    return copy;
}

static PyObject *Table_copy(Table *self, PyObject *Py_UNUSED(none)) { return copy_table(self, 0); }

static PySequenceMethods TABLE_SEQUENCE = {.sq_length = Table_length, .sq_contains = Table_contains};

/* ---------------------------------------------------------------- mappings: HashValue and ZSet.scores */
static inline PyObject *value_object(const Table *table, const uint8_t *found)
{
    uint8_t spelled[SPELLED_ROW_BYTES];
    return row_object(table, spelled_row(table, found, spelled), ROW_VALUES);
}

static PyObject *Mapping_item(PyObject *self, PyObject *name)
{
    const uint8_t *row = find_object(table_behind(self), name).row;
    if (!row)
        PyErr_SetObject(PyExc_KeyError, name);
    return row ? value_object(table_behind(self), row) : NULL;
}

static PyObject *Mapping_get(PyObject *self, PyObject *const *args, Py_ssize_t nargs)
{
    const uint8_t *row;
    if (!has_arguments(nargs, 1, 2))
        return NULL;
    row = find_object(table_behind(self), args[0]).row;
    return row ? value_object(table_behind(self), row) : Py_NewRef(nargs == 2 ? args[1] : Py_None);
}

static PyObject *Mapping_keys(PyObject *self, PyObject *Py_UNUSED(none)) { return iterate_rows(self, ROW_NAMES); }

static PyObject *Mapping_values(PyObject *self, PyObject *Py_UNUSED(none)) { return iterate_rows(self, ROW_VALUES); }

static PyObject *Mapping_items(PyObject *self, PyObject *Py_UNUSED(none)) { return iterate_rows(self, ROW_PAIRS); }

static PyObject *Mapping_names_by_crc(PyObject *self, PyObject *args)
{
    const Table *table = table_behind(self);
    unsigned long long low, high;
    size_t start = 0, stop = table->count;
    PyObject *names;
    LongWalk walk;
    if (!PyArg_ParseTuple(args, "KK", &low, &high) || !(names = PyList_New(0)))
        return NULL;
    if (table->is_indexed) {
        start = tree_search(&indexes_of(table)->by_name, low, EMPTY_ELEMENT, NULL);
        stop = tree_search(&indexes_of(table)->by_name, high, EMPTY_ELEMENT, NULL);
    }
    for (long_walk_from(&walk, table, table->is_indexed ? BY_NAME : BY_ORDER, start, stop); names && start < stop; start++) {
        Element name = decode_element(long_walk_next(&walk));
        uint64_t crc = table->is_indexed ? low : crc32_of(name);
        PyObject *item = low <= crc && crc < high ? bytes_of_element(name) : NULL;
        if (item ? PyList_Append(names, item) : PyErr_Occurred() != NULL)
            Py_CLEAR(names);
        Py_XDECREF(item);
    }
    return names;
}

static PyObject *dict_of(PyObject *self)
{
    PyObject *pairs = iterate_rows(self, ROW_PAIRS), *dict = pairs ? PyObject_CallOneArg((PyObject *)&PyDict_Type, pairs) : NULL;
    Py_XDECREF(pairs);
    return dict;
}

static PyObject *repr_as_dict(PyObject *self) { return repr_of(self, dict_of(self)); }

static PyMappingMethods TABLE_MAPPING = {.mp_length = Table_length, .mp_subscript = Mapping_item};

#define MAPPING_METHODS                                                                                                \
    METHOD("get", Mapping_get, METH_FASTCALL), METHOD("items", Mapping_items, METH_NOARGS),                            \
        METHOD("keys", Mapping_keys, METH_NOARGS), METHOD("names_by_crc", Mapping_names_by_crc, METH_VARARGS),         \
        METHOD("values", Mapping_values, METH_NOARGS)

#define TABLE_METHODS METHOD("copy", Table_copy, METH_NOARGS), METHOD("memory", Table_memory, METH_O), UNDO_METHODS

#define TABLE_TYPE(name)                                                                                               \
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast." name, .tp_basicsize = sizeof(Table),                       \
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE, .tp_new = Table_new, .tp_init = Table_init,                  \
    .tp_alloc = data_object, .tp_free = data_free, .tp_dealloc = (destructor)Table_dealloc, .tp_as_sequence = &TABLE_SEQUENCE

/* ---------------------------------------------------------------- HashValue */
static PyObject *Hash_update(PyObject *self, PyObject *changes) { return update_table(self, changes) < 0 ? NULL : Py_NewRef(Py_None); }

static PyObject *Hash_pop(Table *self, PyObject *const *args, Py_ssize_t nargs)
{
    Place place;
    PyObject *value;
    if (!has_arguments(nargs, 1, 2))
        return NULL;
    if (!(place = find_object(self, args[0])).row)
        return nargs == 2 ? Py_NewRef(args[1]) : Mapping_item((PyObject *)self, args[0]);
    if ((value = value_object(self, place.row)))
        table_remove_at(self, place);
    return value;
}

static PyObject *Hash_items_at(Table *self, PyObject *positions) { return objects_at(self, positions, ROW_PAIRS); }

static PyObject *Hash_compare(PyObject *self, PyObject *other, int op) { return compare_contents(self, other, op, &HashValueType, dict_of); }

static PyMethodDef HASH_METHODS[] = {
    TABLE_METHODS,
    MAPPING_METHODS,
    METHOD("items_at", Hash_items_at, METH_O),
    METHOD("names_at", Table_names_at, METH_O),
    METHOD("pop", Hash_pop, METH_FASTCALL),
    METHOD("popitem", Table_popitem, METH_NOARGS),
    METHOD("update", Hash_update, METH_O),
    {NULL, NULL, 0, NULL},
};

PyTypeObject HashValueType = {
    TABLE_TYPE("HashValue"),
    .tp_repr = repr_as_dict,
    .tp_richcompare = Hash_compare,
    .tp_iter = Table_iter,
    .tp_as_mapping = &TABLE_MAPPING,
    .tp_methods = HASH_METHODS,
};

/* ---------------------------------------------------------------- IndexedSet */
static inline PyObject *bool_unless_failed(int result) { return result < 0 ? NULL : PyBool_FromLong(result); }

static PyObject *Set_add(Table *self, PyObject *member) { return bool_unless_failed(put_objects(self, member, NULL)); }

static PyObject *Set_update(PyObject *self, PyObject *members)
{
    Py_ssize_t added = update_table(self, members);
    return added < 0 ? NULL : PyLong_FromSsize_t(added);
}

static PyObject *Set_at(Table *self, PyObject *position) { return object_at(self, position, ROW_NAMES); }

static PyObject *Set_pop_at(Table *self, PyObject *position) { return remove_returned(self, Set_at(self, position)); }

static PyObject *Set_slice(Table *self, PyObject *const *args, Py_ssize_t nargs) { return slice_rows(self, args, nargs, ROW_NAMES); }

static PyObject *Set_compare(PyObject *self, PyObject *other, int op) { return compare_contents(self, other, op, &IndexedSetType, PySequence_List); }

static PyMethodDef SET_METHODS[] = {
    TABLE_METHODS,
    METHOD("add", Set_add, METH_O),
    METHOD("at", Set_at, METH_O),
    METHOD("discard", Table_remove, METH_O),
    METHOD("from_distinct", Table_from_distinct, METH_O | METH_CLASS),
    METHOD("names_at", Table_names_at, METH_O),
    METHOD("names_by_crc", Mapping_names_by_crc, METH_VARARGS),
    METHOD("pop_at", Set_pop_at, METH_O),
    METHOD("slice", Set_slice, METH_FASTCALL),
    METHOD("update", Set_update, METH_O),
    {NULL, NULL, 0, NULL},
};

PyTypeObject IndexedSetType = {
    TABLE_TYPE("IndexedSet"),
    .tp_repr = repr_as_list,
    .tp_richcompare = Set_compare,
    .tp_iter = Table_iter,
    .tp_methods = SET_METHODS,
};

/* ---------------------------------------------------------------- ZSet */
static PyObject *ZSet_add(Table *self, PyObject *const *args, Py_ssize_t nargs)
{
    return has_arguments(nargs, 2, 2) ? bool_unless_failed(put_objects(self, args[0], args[1])) : NULL;
}

static PyObject *ZSet_queue(PyTypeObject *type, PyObject *scores)
{
    PyObject *self = Table_new(type, NULL, NULL);
    if (!self)
        return NULL;
    ((Table *)self)->is_queue = 1;
    if (update_table(self, scores) < 0)
        Py_CLEAR(self);
    return self;
}

static PyObject *ZSet_score(PyObject *self, PyObject *member) { return Mapping_get(self, &member, 1); }

static PyObject *ZSet_iter(PyObject *self) { return iterate_rows(self, ROW_NAMES | ROWS_SORTED); }

static PyObject *ZSet_items(PyObject *self, PyObject *Py_UNUSED(none)) { return iterate_rows(self, ROW_PAIRS | ROWS_SORTED); }

static PyObject *ZSet_at(Table *self, PyObject *rank) { return object_at(self, rank, ROW_PAIRS | ROWS_SORTED); }

static PyObject *ZSet_items_at(Table *self, PyObject *ranks) { return objects_at(self, ranks, ROW_PAIRS | ROWS_SORTED); }

static PyObject *ZSet_slice(Table *self, PyObject *const *args, Py_ssize_t nargs) { return slice_rows(self, args, nargs, ROW_PAIRS | ROWS_SORTED); }

static PyObject *ZSet_members(Table *self, PyObject *const *args, Py_ssize_t nargs) { return slice_rows(self, args, nargs, ROW_NAMES | ROWS_SORTED); }

/* Remove the rows of which a list was made. Return false on an exception. */
static int remove_listed(Table *self, PyObject *items)
{
    for (size_t at = 0; at < (size_t)PyList_GET_SIZE(items);) {
        (void)remove_returned(self, PyList_GET_ITEM(items, at));
        if (!pause_after(&at))
            return 0;
    }
    return 1;
}

static PyObject *ZSet_pop_span(Table *self, PyObject *const *args, Py_ssize_t nargs)
{
    Span span = whole_table(self, ROW_PAIRS | ROWS_SORTED);
    PyObject *pairs = read_span(args, nargs, self->count, &span.start, &span.stop) ? list_span(span) : NULL;
    if (pairs && !(is_worth_sweeping(self, span.stop - span.start) ? sweep_span(self, span.start, span.stop) : remove_listed(self, pairs)))
        Py_CLEAR(pairs);
    return pairs;
}

static PyObject *ZSet_remove_span(Table *self, PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t start, stop;
    int done = read_span(args, nargs, self->count, &start, &stop);
    if (done && is_worth_sweeping(self, stop - start))
        return sweep_span(self, start, stop) ? Py_NewRef(Py_None) : NULL;
    for (; done && start < stop; stop -= PAUSE_EVERY) {
        PyObject *names = fetch_rows((PyObject *)self, start, Py_MIN(stop, start + PAUSE_EVERY), ROW_NAMES | ROWS_SORTED);
        done = names && remove_listed(self, names);
        Py_XDECREF(names);
    }
    return done ? Py_NewRef(Py_None) : NULL;
}

static PyObject *ZSet_rank(Table *self, PyObject *member)
{
    const uint8_t *row = find_object(self, member).row;
    return row ? PyLong_FromSize_t(rank_by_score(self, row)) : Py_NewRef(Py_None);
}

static PyObject *ZSet_count_before(Table *self, PyObject *const *args, Py_ssize_t nargs)
{
    Element member;
    double score;
    if (!has_arguments(nargs, 2, 2) || !read_element(args[1], &member) || ((score = PyFloat_AsDouble(args[0])) == -1 && PyErr_Occurred()))
        return NULL;
    return PyLong_FromSize_t(table_rank(self, score_key(score), member));
}

static PyObject *ZSet_count_up_to(Table *self, PyObject *given)
{
    double score = PyFloat_AsDouble(given);
    return score == -1 && PyErr_Occurred() ? NULL : PyLong_FromSize_t(table_rank(self, score_key(score) + 1, EMPTY_ELEMENT));
}

static PyObject *ZSet_scores(PyObject *self, void *Py_UNUSED(closure))
{
    Scores *scores = PyObject_New(Scores, &ScoresType);
    if (scores)
        scores->table = (Table *)Py_NewRef(self);
    return (PyObject *)scores;
}

static PyObject *ZSet_compare(PyObject *self, PyObject *other, int op) { return compare_contents(self, other, op, &ZSetType, dict_of); }

static PyMethodDef ZSET_METHODS[] = {
    TABLE_METHODS,
    METHOD("add", ZSet_add, METH_FASTCALL),
    METHOD("at", ZSet_at, METH_O),
    METHOD("count_before", ZSet_count_before, METH_FASTCALL),
    METHOD("count_up_to", ZSet_count_up_to, METH_O),
    METHOD("from_distinct", Table_from_distinct, METH_O | METH_CLASS),
    METHOD("items", ZSet_items, METH_NOARGS),
    METHOD("items_at", ZSet_items_at, METH_O),
    METHOD("members", ZSet_members, METH_FASTCALL),
    METHOD("pop_span", ZSet_pop_span, METH_FASTCALL),
    METHOD("popitem", Table_popitem, METH_NOARGS),
    METHOD("queue", ZSet_queue, METH_O | METH_CLASS),
    METHOD("rank", ZSet_rank, METH_O),
    METHOD("remove", Table_remove, METH_O),
    METHOD("remove_span", ZSet_remove_span, METH_FASTCALL),
    METHOD("score", ZSet_score, METH_O),
    METHOD("slice", ZSet_slice, METH_FASTCALL),
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef ZSET_PROPERTIES[] = {{"scores", ZSet_scores, NULL, NULL, NULL}, {NULL, NULL, NULL, NULL, NULL}};

PyTypeObject ZSetType = {
    TABLE_TYPE("ZSet"),
    .tp_repr = repr_as_dict,
    .tp_richcompare = ZSet_compare,
    .tp_iter = ZSet_iter,
    .tp_methods = ZSET_METHODS,
    .tp_getset = ZSET_PROPERTIES,
};

static void Scores_dealloc(Scores *self)
{
    Py_DECREF(self->table);
    PyObject_Free(self);
}

static PyMethodDef SCORES_METHODS[] = {MAPPING_METHODS, {NULL, NULL, 0, NULL}};

PyTypeObject ScoresType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.Scores",
    .tp_basicsize = sizeof(Scores),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)Scores_dealloc,
    .tp_repr = repr_as_dict,
    .tp_iter = Table_iter,
    .tp_as_sequence = &TABLE_SEQUENCE,
    .tp_as_mapping = &TABLE_MAPPING,
    .tp_methods = SCORES_METHODS,
};
