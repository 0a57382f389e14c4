/* Removes many rows of a sorted set in one pass over its trees, instead of searching each tree for each row. */
#pragma once

#include "table.h"

/* Return whether a sweep is the cheaper way to remove that many rows. */
int is_worth_sweeping(const Table *table, size_t removed);

/* Remove the ranks from `start` to `stop`, if is_worth_sweeping(). Nothing may use the table during a pause. Return
 * false on an exception, after removing either all rows or none. */
int sweep_span(Table *table, size_t start, size_t stop);
