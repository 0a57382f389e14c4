/* The containers as commands in C see them. Both extensions include this file; only _fast.c defines the types. */
#ifndef RAFTKV_CONTAINERS_H
#define RAFTKV_CONTAINERS_H

#include "chunks.h"
#include "table.h"

static PyTypeObject *hash_type, *list_type, *set_type, *zset_type;

/* These are false for the subclasses that eventual databases use. */
static inline int is_table(PyObject *value)
{
    return Py_IS_TYPE(value, hash_type) || Py_IS_TYPE(value, set_type) || Py_IS_TYPE(value, zset_type);
}

static inline int is_container(PyObject *value) { return is_table(value) || Py_IS_TYPE(value, list_type); }

static inline size_t container_memory(PyObject *value) { return is_table(value) ? table_memory((Table *)value) : list_memory((List *)value); }

#endif
