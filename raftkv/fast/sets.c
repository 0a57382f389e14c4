/* Commands on sets; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"
#include "rows.h"

Outcome sadd(Run *run, const Call *call)
{
    PyObject *set;
    int added = 0;
    Outcome outcome = lookup_or_create(run, call, &IndexedSetType, &set);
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

Outcome srem(Run *run, const Call *call) { return remove_rows(run, call, &IndexedSetType); }

Outcome sismember(Run *run, const Call *call) { return has_row(run, call, &IndexedSetType); }

Outcome scard(Run *run, const Call *call) { return count_rows(run, call, &IndexedSetType); }

Outcome smembers(Run *run, const Call *call) { return all_rows(run, call, &IndexedSetType, '~', 1, 0); }

/* Handles only a missing key, the common case when clients poll a queue. */
Outcome spop(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = find(run, call, &value);
    return outcome == DONE && !value ? reply_nil(run) : FALLBACK;
}
