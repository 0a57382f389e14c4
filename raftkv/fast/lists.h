/* Commands on lists, which are deques; see keys.h. */
#ifndef RAFTKV_LISTS_H
#define RAFTKV_LISTS_H

#include "keys.h"

enum { WALK_MAX = 2048 }; /* the most elements that one reply may iterate over */

static PyObject *name_append, *name_appendleft, *name_pop, *name_popleft;

static Outcome push(Run *run, const Call *call, PyObject *method)
{
    PyObject *items;
    Outcome outcome = lookup_or_create(run, call, deque_type, &items);
    if (outcome != DONE)
        return outcome;
    for (int i = 2; i < call->count && outcome == DONE; i++) {
        PyObject *item = bytes_of(&call->argv[i]);
        PyObject *none = item ? PyObject_CallMethodOneArg(items, method, item) : NULL;
        if (!none)
            outcome = FAILED;
        Py_XDECREF(item);
        Py_XDECREF(none);
    }
    note_container_changed(run, call->slot, call->key);
    return outcome == DONE ? reply_number(run, PyObject_Size(items)) : outcome;
}

static Outcome lpush(Run *run, const Call *call) { return push(run, call, name_appendleft); }

static Outcome rpush(Run *run, const Call *call) { return push(run, call, name_append); }

static Outcome take(Run *run, const Call *call, PyObject *method, Py_ssize_t end)
{
    PyObject *items, *item;
    Outcome outcome = lookup_typed(run, call, deque_type, &items);
    if (outcome != DONE || !items)
        return outcome == DONE ? reply_bulk(run, NULL) : outcome;
    item = PySequence_GetItem(items, end);
    if (!item)
        return FAILED;
    /* Write the reply first: if it does not fit, the element has not been removed yet. */
    outcome = reply_bulk(run, item);
    Py_DECREF(item);
    if (outcome != DONE)
        return outcome;
    item = PyObject_CallMethodNoArgs(items, method);
    if (!item)
        return FAILED;
    Py_DECREF(item);
    return after_removal(run, call, PyObject_Size(items));
}

static Outcome lpop(Run *run, const Call *call) { return take(run, call, name_popleft, 0); }

static Outcome rpop(Run *run, const Call *call) { return take(run, call, name_pop, -1); }

static Outcome llen(Run *run, const Call *call)
{
    PyObject *items;
    Outcome outcome = lookup_typed(run, call, deque_type, &items);
    return outcome == DONE ? reply_number(run, items ? PyObject_Size(items) : 0) : outcome;
}

/* Parse a Redis range (inclusive, negative from the end). clip_range() makes it half-open; empty if start >= stop. */
static int read_range(const Call *call, long long *start, long long *stop)
{
    return number_in(&call->argv[2], start) && number_in(&call->argv[3], stop);
}

static void clip_range(long long *start, long long *stop, Py_ssize_t length)
{
    *start = *start < 0 ? Py_MAX(*start + length, 0) : *start;
    *stop = Py_MIN((*stop < 0 ? *stop + length : *stop) + 1, length);
}

static Outcome lrange(Run *run, const Call *call)
{
    PyObject *items, *walk;
    long long start, stop;
    Outcome outcome = read_range(call, &start, &stop) ? lookup_typed(run, call, deque_type, &items) : FALLBACK;
    if (outcome != DONE)
        return outcome;
    clip_range(&start, &stop, items ? PyObject_Size(items) : 0);
    if (start >= stop)
        return reply_text(run, "*0\r\n");
    if (stop > WALK_MAX || !put_number(&run->replies, '*', stop - start))
        return FALLBACK;
    walk = PyObject_GetIter(items);
    for (long long at = 0; walk && outcome == DONE && at < stop; at++) {
        PyObject *item = PyIter_Next(walk);
        outcome = !item ? FAILED : at < start || put_bulk(&run->replies, item) ? DONE : FALLBACK;
        Py_XDECREF(item);
    }
    Py_XDECREF(walk);
    return walk ? outcome : FAILED;
}

#endif
