/* What the commands on hashes, sets and sorted sets share; see keys.h and containers/table.h. */
#ifndef RAFTKV_ROWS_H
#define RAFTKV_ROWS_H

#include "keys.h"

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

static Outcome has_row(Run *run, const Call *call, PyTypeObject *type)
{
    Table *table;
    Outcome outcome = table_at(run, call, type, &table);
    return outcome == DONE ? reply_number(run, find_arg(table, &call->argv[2]).row != NULL) : outcome;
}

static Outcome count_rows(Run *run, const Call *call, PyTypeObject *type)
{
    Table *table;
    Outcome outcome = table_at(run, call, type, &table);
    return outcome == DONE ? reply_number(run, table ? table->count : 0) : outcome;
}

/* Reply with all names, all values, or both. `resp3_head` is the type of the reply in RESP3. */
static Outcome all_rows(Run *run, const Call *call, PyTypeObject *type, char resp3_head, int names, int values)
{
    Table *table;
    Walk walk;
    long long count;
    char head = run->replies.proto == 3 ? resp3_head : '*';
    Outcome outcome = table_at(run, call, type, &table);
    if (outcome != DONE)
        return outcome;
    count = table ? table->count : 0;
    if (!put_number(&run->replies, head, head == '%' ? count : count * (names + values)))
        return FALLBACK;
    if (table)
        walk_from(&walk, table, BY_ORDER, 0);
    while (count--) {
        const uint8_t *row = walk_next(&walk);
        if ((names && !put_bulk_element(&run->replies, decode_element(row))) || (values && !put_bulk_element(&run->replies, row_value(row))))
            return FALLBACK;
    }
    return DONE;
}

static Outcome remove_rows(Run *run, const Call *call, PyTypeObject *type)
{
    Table *table;
    int removed = 0;
    Outcome outcome = table_at(run, call, type, &table);
    if (outcome != DONE)
        return outcome;
    for (int i = 2; table && i < call->count; i++)
        removed += table_remove(table, element_of_arg(&call->argv[i]));
    return !removed || after_removal(run, call, table->count) == DONE ? reply_number(run, removed) : FAILED;
}

#endif
