/* Commands on lists; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"

static inline Outcome list_at(const Run *run, const Call *call, List **list)
{
    PyObject *value;
    Outcome outcome = lookup_typed(run, call, &ListValueType, &value);
    *list = (List *)value;
    return outcome;
}

static Outcome push(Run *run, const Call *call, int left)
{
    PyObject *value;
    List *list;
    Outcome outcome = lookup_or_create(run, call, &ListValueType, &value);
    if (outcome != DONE)
        return outcome;
    list = (List *)value;
    for (int i = 2; i < call->count && outcome == DONE; i++)
        outcome = list_insert(list, left ? 0 : list->count, element_of_arg(&call->argv[i])) ? DONE : FAILED;
    note_container_changed(run, call);
    return outcome == DONE ? reply_number(run, list->count) : outcome;
}

Outcome lpush(Run *run, const Call *call) { return push(run, call, 1); }

Outcome rpush(Run *run, const Call *call) { return push(run, call, 0); }

static Outcome take(Run *run, const Call *call, int left)
{
    List *list;
    Spot spot;
    Outcome outcome = list_at(run, call, &list);
    if (outcome != DONE || !list)
        return outcome == DONE ? reply_nil(run) : outcome;
    if (!list->count)
        return FALLBACK;
    spot = list_seek(list, left ? 0 : list->count - 1);
    /* Write the reply first: if it does not fit, the element has not been removed yet. */
    if (!put_bulk_element(&run->replies, spot_element(&spot)))
        return FALLBACK;
    list_remove(list, spot);
    return after_removal(run, call, list->count);
}

Outcome lpop(Run *run, const Call *call) { return take(run, call, 1); }

Outcome rpop(Run *run, const Call *call) { return take(run, call, 0); }

Outcome llen(Run *run, const Call *call)
{
    List *list;
    Outcome outcome = list_at(run, call, &list);
    return outcome == DONE ? reply_number(run, list ? list->count : 0) : outcome;
}

int read_range(const Call *call, long long *start, long long *stop)
{
    return number_in(&call->argv[2], start) && number_in(&call->argv[3], stop);
}

void clip_range(long long *start, long long *stop, Py_ssize_t length)
{
    *start = *start < 0 ? Py_MAX(*start + length, 0) : *start;
    *stop = Py_MIN((*stop < 0 ? *stop + length : *stop) + 1, length);
}

Outcome lrange(Run *run, const Call *call)
{
    List *list;
    long long start, stop;
    Outcome outcome = read_range(call, &start, &stop) ? list_at(run, call, &list) : FALLBACK;
    if (outcome != DONE)
        return outcome;
    clip_range(&start, &stop, list ? list->count : 0);
    if (start >= stop)
        return reply_text(run, "*0\r\n");
    if (stop - start > WALK_MAX || !put_number(&run->replies, '*', stop - start))
        return FALLBACK;
    for (Spot spot = list_seek(list, start); start < stop; start++)
        if (!put_bulk_element(&run->replies, list_next(&spot)))
            return FALLBACK;
    return DONE;
}
