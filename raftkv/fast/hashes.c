/* Commands on hashes; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"
#include "rows.h"

/* ---------------------------------------------------------------- change */
static Outcome put_fields(Run *run, const Call *call, Py_ssize_t *added)
{
    PyObject *fields;
    Outcome outcome = call->count % 2 ? FALLBACK : lookup_or_create(run, call, &HashValueType, &fields);
    if (outcome != DONE)
        return outcome;
    *added = 0;
    for (int i = 2; i < call->count && outcome == DONE; i += 2) {
        int is_new = table_put((Table *)fields, element_of_arg(&call->argv[i]), element_of_arg(&call->argv[i + 1]));
        *added += is_new;
        outcome = is_new < 0 ? FAILED : DONE;
    }
    note_container_changed(run, call);
    return outcome;
}

Outcome hset(Run *run, const Call *call)
{
    Py_ssize_t added;
    Outcome outcome = put_fields(run, call, &added);
    return outcome == DONE ? reply_number(run, added) : outcome;
}

Outcome hmset(Run *run, const Call *call)
{
    Py_ssize_t added;
    Outcome outcome = put_fields(run, call, &added);
    return outcome == DONE ? reply_text(run, "+OK\r\n") : outcome;
}

Outcome hincrby(Run *run, const Call *call)
{
    Table *fields;
    PyObject *stored;
    Place place;
    Element value;
    uint8_t spelled[SPELLED_ROW_BYTES];
    char line[LINE_MAX_BYTES];
    long long increment, number = 0;
    Outcome outcome = number_in(&call->argv[3], &increment) ? table_at(run, call, &HashValueType, &fields) : FALLBACK;
    if (outcome != DONE)
        return outcome;
    place = find_arg(fields, &call->argv[2]);
    if (place.row && (value = row_value(spelled_row(fields, place.row, spelled)), !parse_integer(value.at, value.size, DIGITS_MAX, &number)))
        return FALLBACK;
    number += increment; /* both have at most 18 digits */
    value = (Element){line + 1, write_number(line, ':', number) - 3, NULL};
    stored = (PyObject *)fields;
    if ((!stored && lookup_or_create(run, call, &HashValueType, &stored) != DONE) ||
        table_put_at((Table *)stored, place, element_of_arg(&call->argv[2]), value) < 0)
        outcome = FAILED;
    note_container_changed(run, call);
    return outcome == DONE ? reply_number(run, number) : outcome;
}

Outcome hdel(Run *run, const Call *call) { return remove_rows(run, call, &HashValueType); }

/* ---------------------------------------------------------------- read */
static inline int put_field_value(Run *run, const Table *fields, const uint8_t *row)
{
    uint8_t spelled[SPELLED_ROW_BYTES];
    return row ? put_bulk_element(&run->replies, row_value(spelled_row(fields, row, spelled))) : put_nil(&run->replies);
}

Outcome hget(Run *run, const Call *call)
{
    Table *fields;
    const uint8_t *row;
    Outcome outcome = table_at(run, call, &HashValueType, &fields);
    if (outcome != DONE)
        return outcome;
    row = find_arg(fields, &call->argv[2]).row;
    run->misses += row == NULL;
    return put_field_value(run, fields, row) ? DONE : FALLBACK;
}

Outcome hexists(Run *run, const Call *call) { return has_row(run, call, &HashValueType); }

Outcome hlen(Run *run, const Call *call) { return count_rows(run, call, &HashValueType); }

Outcome hmget(Run *run, const Call *call)
{
    Table *fields;
    Outcome outcome = table_at(run, call, &HashValueType, &fields);
    if (outcome != DONE || !put_number(&run->replies, '*', call->count - 2))
        return FALLBACK;
    for (int i = 2; i < call->count; i++)
        if (!put_field_value(run, fields, find_arg(fields, &call->argv[i]).row))
            return FALLBACK;
    return DONE;
}

Outcome hgetall(Run *run, const Call *call) { return all_rows(run, call, &HashValueType, '%', 1, 1); }

Outcome hkeys(Run *run, const Call *call) { return all_rows(run, call, &HashValueType, '*', 1, 0); }

Outcome hvals(Run *run, const Call *call) { return all_rows(run, call, &HashValueType, '*', 0, 1); }
