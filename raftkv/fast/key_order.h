/* Finds the keys of one table by the CRC-32 of their names, which is the order of SCAN within a slot.
 *
 * A small table is searched row by row. The few large tables that were scanned last have an index of about five bytes per
 * row. That is a cache on which no result depends, so other tables pay nothing and writes do not maintain it. */
#pragma once

#include "key_table.h"

/* Return a list of the names whose CRC-32 is at least `low` and below `high`, in no particular order. */
PyObject *keys_by_crc(KeyTable *table, uint64_t low, uint64_t high);

/* Call this when a table's rows move or are freed. */
void forget_key_order(KeyTable *table);

/* Call this when a hole has got its key back. */
void restore_key_order(KeyTable *table, uint32_t position);
