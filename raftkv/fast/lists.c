/* Commands on lists; see handlers.h. */
#include "attributes.h"
#include "containers/containers.h"
#include "handlers.h"

static inline Outcome list_at(const Run *run, const Call *call, List **list)
{
    PyObject *value;
    Outcome outcome = lookup_typed(run, call, &ListValueType, &value);
    *list = (List *)value;
    return outcome;
}

static LazyClass paged_list = {.module = "raftkv.store.paged_list", .name = "PagedList"};

/* Get the part of a PagedList that holds one end, and the number of all other elements. Any other value gives FALLBACK. */
static Outcome paged_end(const Run *run, const Call *call, int left, int pops, List **end, long long *others)
{
    static Attribute ends[] = {{.name = "tail"}, {.name = "head"}}, paged_length = {.name = "paged_length"};
    PyObject *value, **near, **far, **length;
    const Record *record;
    if (peek(run, &call->key, &record) != DONE || !record || !(value = record_object(record)) || !has_class(value, &paged_list) ||
        !(near = attribute_in(value, &ends[left])) || !(far = attribute_in(value, &ends[!left])) || !(length = attribute_in(value, &paged_length)) ||
        !is_type(*near, &ListValueType) || !is_type(*far, &ListValueType) || (*others = PyLong_AsLongLong(*length)) < 0)
        return PyErr_Occurred() ? FAILED : FALLBACK;
    *end = (List *)*near;
    if (pops && !*others && !(*end)->count)
        *end = (List *)*far;
    else
        *others += ((List *)*far)->count;
    return DONE;
}

static Outcome push(Run *run, const Call *call, int left)
{
    PyObject *value;
    long long others = 0;
    Outcome outcome = lookup_or_create(run, call, &ListValueType, &value);
    List *list = (List *)value;
    if (outcome == FALLBACK)
        outcome = paged_end(run, call, left, 0, &list, &others);
    if (outcome != DONE)
        return outcome;
    for (int i = 2; i < call->count && outcome == DONE; i++)
        outcome = list_insert(list, left ? 0 : list->count, element_of_arg(&call->argv[i])) ? DONE : FAILED;
    note_container_changed(run, call);
    return outcome == DONE ? reply_number(run, list->count + others) : outcome;
}

Outcome lpush(Run *run, const Call *call) { return push(run, call, 1); }

Outcome rpush(Run *run, const Call *call) { return push(run, call, 0); }

static Outcome take(Run *run, const Call *call, int left)
{
    List *list;
    Spot spot;
    long long others = 0;
    Outcome outcome = list_at(run, call, &list);
    if (outcome == FALLBACK)
        outcome = paged_end(run, call, left, 1, &list, &others);
    if (outcome != DONE || !list)
        return outcome == DONE ? reply_nil(run) : outcome;
    if (!list->count)
        return FALLBACK;
    spot = list_seek(list, left ? 0 : list->count - 1);
    /* Write the reply first: if it does not fit, the element has not been removed yet. */
    if (!put_bulk_element(&run->replies, spot_element(&spot)))
        return FALLBACK;
    list_remove(list, spot);
    return after_removal(run, call, list->count + others);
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
