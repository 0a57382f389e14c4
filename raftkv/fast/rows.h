/* What the commands on hashes, sets and sorted sets share; see handlers.h and containers/table.h. */
#pragma once

#include "containers/table.h"
#include "database.h"

/* Like lookup_typed(). */
static inline Outcome table_at(const Run *run, const Call *call, PyTypeObject *type, Table **table)
{
    PyObject *value;
    Outcome outcome = lookup_typed(run, call, type, &value);
    *table = (Table *)value;
    return outcome;
}

/* Look up a name in a table that may be missing. The result for a missing table also suits a new, empty one. */
static inline Place find_arg(const Table *table, const Arg *word) { return table ? table_find(table, element_of_arg(word)) : (Place){0}; }

Outcome has_row(Run *run, const Call *call, PyTypeObject *type);
Outcome count_rows(Run *run, const Call *call, PyTypeObject *type);

/* Reply with all names, all values, or both. `resp3_head` is the type of the reply in RESP3. */
Outcome all_rows(Run *run, const Call *call, PyTypeObject *type, char resp3_head, int names, int values);

Outcome remove_rows(Run *run, const Call *call, PyTypeObject *type);
