/* The containers as commands in C see them. */
#pragma once

#include "chunks.h"
#include "table.h"

extern PyTypeObject HashValueType, IndexedSetType, ListValueType, ScoresType, ZSetType;

/* These are false for the subclasses that eventual databases use. */
static inline int is_table(PyObject *value)
{
    return Py_IS_TYPE(value, &HashValueType) || Py_IS_TYPE(value, &IndexedSetType) || Py_IS_TYPE(value, &ZSetType);
}

static inline int is_container(PyObject *value) { return is_table(value) || Py_IS_TYPE(value, &ListValueType); }

static inline size_t container_memory(PyObject *value) { return is_table(value) ? table_memory((Table *)value) : list_memory((List *)value); }

/* ---------------------------------------------------------------- lazy_free.c */
/* Called by the destructors, with either an indexed table or a list. The container ends up empty or unchanged, and a
 * pending exception stays as it is. */
void free_later_if_large(Table *table, List *list);

/* ---------------------------------------------------------------- list_type.c */
/* retain_elements() explains `detach`. */
PyObject *copy_list(const List *source, int detach);

/* ---------------------------------------------------------------- table_types.c */
/* retain_elements() explains `detach`. */
PyObject *copy_table(const Table *source, int detach);
