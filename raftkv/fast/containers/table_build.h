/* Builds an indexed table by sorting its rows, which is several times faster than inserting them one by one.
 *
 * Between the first append_rows() and sort_rows(), or after either has failed, a table is good only for table_clear().
 * Both return false on an exception. */
#pragma once

#include "table.h"

/* Writes the next row of a table, and returns its size, or 0 on an exception. */
typedef size_t (*EncodeRow)(Table *table, void *source, uint8_t *to);

int append_rows(Table *table, size_t count, EncodeRow encode, void *source);

/* This takes 16 bytes of temporary memory per row, and raises ValueError if a name is repeated. */
int sort_rows(Table *table);

static inline int repeated_name(void) { return (PyErr_SetString(PyExc_ValueError, "a name is repeated"), 0); }
