/* Commands on sets; see keys.h. */
#ifndef RAFTKV_SETS_H
#define RAFTKV_SETS_H

#include "rows.h"

static Outcome sadd(Run *run, const Call *call)
{
    PyObject *set;
    int added = 0;
    Outcome outcome = lookup_or_create(run, call, set_type, &set);
    if (outcome != DONE)
        return outcome;
    for (int i = 2; i < call->count && outcome == DONE; i++) {
        int is_new = table_put((Table *)set, element_of_arg(&call->argv[i]), EMPTY_ELEMENT);
        added += is_new > 0;
        outcome = is_new < 0 ? FAILED : DONE;
    }
    if (added)
        note_container_changed(run, call);
    return outcome == DONE ? reply_number(run, added) : outcome;
}

static Outcome srem(Run *run, const Call *call) { return remove_rows(run, call, set_type); }

static Outcome sismember(Run *run, const Call *call) { return has_row(run, call, set_type); }

static Outcome scard(Run *run, const Call *call) { return count_rows(run, call, set_type); }

static Outcome smembers(Run *run, const Call *call) { return all_rows(run, call, set_type, '~', 1, 0); }

/* Handles only a missing key, the common case when clients poll a queue. */
static Outcome spop(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = find(run, call, &value);
    return outcome == DONE && !value ? reply_nil(run) : FALLBACK;
}

#endif
