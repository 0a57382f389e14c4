#include "rows.h"

Outcome has_row(Run *run, const Call *call, PyTypeObject *type)
{
    Table *table;
    Outcome outcome = table_at(run, call, type, &table);
    return outcome == DONE ? reply_number(run, find_arg(table, &call->argv[2]).row != NULL) : outcome;
}

Outcome count_rows(Run *run, const Call *call, PyTypeObject *type)
{
    Table *table;
    Outcome outcome = table_at(run, call, type, &table);
    return outcome == DONE ? reply_number(run, table ? table->count : 0) : outcome;
}

Outcome all_rows(Run *run, const Call *call, PyTypeObject *type, char resp3_head, int names, int values)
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

Outcome remove_rows(Run *run, const Call *call, PyTypeObject *type)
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
