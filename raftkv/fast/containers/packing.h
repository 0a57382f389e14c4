/* The serialized form of the containers, which packing.py documents. Packing changes no reference count. */
#pragma once

#include "../columns.h"
#include "containers.h"
#include "iteration.h"

/* What follows the name in a row. */
typedef enum { NOTHING, A_VALUE, A_SCORE } Second;

/* These also accept the subclasses that eventual databases use. */
static inline int is_list(PyObject *container) { return !is_table(container) && PyObject_TypeCheck(container, &ListValueType); }

static inline Second second_of(PyObject *container)
{
    return is_list(container) || ((Table *)container)->kind == SET_TABLE ? NOTHING : ((Table *)container)->kind == HASH_TABLE ? A_VALUE : A_SCORE;
}

static inline int pause_at(size_t row) { return (row + 1) % PAUSE_EVERY || pause_loop(); }

/* Return false on an exception. */
int append_packed(Buffer *buffer, PyObject *container);

PyObject *read_packed(PyTypeObject *type, Element packed);
