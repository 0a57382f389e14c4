/* The intersection and difference of tables; membership.py documents it. The tables must not change during a pause. */
#include "../module.h"
#include "containers.h"
#include "iteration.h"
#include "long_walk.h"

enum {
    MERGED_RATIO_MAX = 8, /* tables whose sizes differ more are compared by looking up the rows of the smaller */
    SELECTED = 1,
    FOUND = 2,
};

typedef struct {
    const Table *table;
    char *marks; /* one for each row, in insertion order */
    char if_found; /* what a SELECTED mark becomes if another table has its row */
    size_t steps;
} Selection;

static inline void mark_row(Selection *selection, const uint8_t *row)
{
    const Table *table = selection->table;
    const TreeEntry *entry = (const TreeEntry *)(row - offsetof(TreeEntry, row));
    int has_gaps = table->kind != SET_TABLE && indexes_of(table)->next_order != table->count;
    char *mark = selection->marks + (has_gaps ? tree_rank_of(&indexes_of(table)->by_order, entry) : entry->order);
    *mark = *mark ? selection->if_found : 0;
}

/* This and the next two mark the rows that `other` has too. They return false on an exception. */
static int look_up_own_rows(Selection *selection, const Table *other)
{
    Walk walk;
    walk_from(&walk, selection->table, BY_ORDER, 0);
    for (size_t at = 0; at < selection->table->count; at++) {
        const uint8_t *row = walk_next(&walk);
        if (selection->marks[at] && table_find(other, decode_element(row)).row)
            selection->marks[at] = selection->if_found;
        if (!pause_after(&selection->steps))
            return 0;
    }
    return 1;
}

static int look_up_other_rows(Selection *selection, const Table *other)
{
    Walk walk;
    walk_from(&walk, other, BY_ORDER, 0);
    for (size_t left = other->count; left; left--) {
        const uint8_t *row = table_find(selection->table, decode_element(walk_next(&walk))).row;
        if (row)
            mark_row(selection, row);
        if (!pause_after(&selection->steps))
            return 0;
    }
    return 1;
}

/* All indexed tables have the same order by name. */
static int merge_rows(Selection *selection, const Table *other)
{
    size_t own_left = selection->table->count, other_left = other->count;
    const uint8_t *own_row = NULL, *other_row = NULL;
    uint32_t own_crc = 0, other_crc = 0;
    LongWalk own_walk, other_walk;
    long_walk_from(&own_walk, selection->table, BY_NAME, 0, own_left);
    long_walk_from(&other_walk, other, BY_NAME, 0, other_left);
    for (int order = 0; (order > 0 || own_left--) && (order < 0 || other_left--);) {
        if (order <= 0)
            own_crc = crc32_of(decode_element(own_row = long_walk_next(&own_walk)));
        if (order >= 0)
            other_crc = crc32_of(decode_element(other_row = long_walk_next(&other_walk)));
        order = own_crc == other_crc ? compare_elements(decode_element(own_row), decode_element(other_row)) : own_crc < other_crc ? -1 : 1;
        if (!order)
            mark_row(selection, own_row);
        if (!pause_after(&selection->steps))
            return 0;
    }
    return 1;
}

static int mark_common_rows(Selection *selection, const Table *other)
{
    const Table *table = selection->table;
    if (!table->is_indexed || table->count < other->count / MERGED_RATIO_MAX)
        return look_up_own_rows(selection, other);
    if (!other->is_indexed || other->count < table->count / MERGED_RATIO_MAX)
        return look_up_other_rows(selection, other);
    renumber_entries(table);
    return merge_rows(selection, other);
}

static const Table *read_table(PyObject *given)
{
    if (PyObject_TypeCheck(given, &IndexedSetType) || PyObject_TypeCheck(given, &ZSetType))
        return (Table *)given;
    return (Table *)PyErr_Format(PyExc_TypeError, "expected a set or a sorted set, not %s", Py_TYPE(given)->tp_name);
}

PyObject *select_members(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *first, *others, *marks;
    Selection selection = {0};
    int is_common, has_selected = 1;
    if (!PyArg_ParseTuple(args, "OO!p", &first, &PyList_Type, &others, &is_common) || !(selection.table = read_table(first)) ||
        !(marks = PyBytes_FromStringAndSize(NULL, selection.table->count)))
        return NULL;
    selection.marks = memset(PyBytes_AS_STRING(marks), SELECTED, selection.table->count);
    selection.if_found = is_common ? FOUND : 0;
    for (Py_ssize_t i = 0, count = selection.table->count, lowest = 0; has_selected && i < PyList_GET_SIZE(others); i++) {
        const Table *other = read_table(PyList_GET_ITEM(others, i));
        if (!other || !mark_common_rows(&selection, other)) {
            Py_DECREF(marks);
            return NULL;
        }
        for (Py_ssize_t at = lowest; is_common && at < count; at++)
            selection.marks[at] = selection.marks[at] == FOUND;
        while (lowest < count && !selection.marks[lowest])
            lowest++;
        has_selected = lowest < count;
    }
    return marks;
}
