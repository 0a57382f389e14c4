/* Commands on sets (raftkv/store/sets.py: a list of members, and a dict of their indexes in it); see keys.h. */
#ifndef RAFTKV_SETS_H
#define RAFTKV_SETS_H

#include "keys.h"

static PyObject *name_members, *name_positions, *name_discard;

static Outcome sadd(Run *run, const Call *call)
{
    PyObject *set, *members, *positions;
    Py_ssize_t before;
    Outcome outcome = lookup_or_create(run, call, run->set_type, &set);
    if (outcome != DONE)
        return outcome;
    members = borrow_attr(set, name_members);
    positions = borrow_attr(set, name_positions);
    if (!members || !positions)
        return FAILED;
    before = PyList_GET_SIZE(members);
    for (int i = 2; i < call->count && outcome == DONE; i++) {
        PyObject *member = bytes_of(&call->argv[i]), *position = NULL;
        if (!member || (!PyDict_Contains(positions, member) &&
                        (!(position = PyLong_FromSsize_t(PyList_GET_SIZE(members))) ||
                         PyDict_SetItem(positions, member, position) || PyList_Append(members, member))))
            outcome = FAILED;
        Py_XDECREF(member);
        Py_XDECREF(position);
    }
    if (PyList_GET_SIZE(members) > before)
        note_container_changed(run, call->slot, call->key);
    return outcome == DONE ? reply_number(run, PyList_GET_SIZE(members) - before) : outcome;
}

/* Remove members from a set or a sorted set by calling its own method. */
static Outcome discard(Run *run, const Call *call, void *type, PyObject *method)
{
    PyObject *set;
    int removed = 0;
    Outcome outcome = lookup_typed(run, call, type, &set);
    if (outcome != DONE)
        return outcome;
    for (int i = 2; set && i < call->count; i++) {
        PyObject *member = bytes_of(&call->argv[i]);
        PyObject *found = member ? PyObject_CallMethodOneArg(set, method, member) : NULL;
        removed += found == Py_True;
        Py_XDECREF(member);
        Py_XDECREF(found);
        if (!found)
            return FAILED;
    }
    if (removed && after_removal(run, call, PyObject_Size(set)) != DONE)
        return FAILED;
    return reply_number(run, removed);
}

static Outcome srem(Run *run, const Call *call) { return discard(run, call, run->set_type, name_discard); }

static Outcome sismember(Run *run, const Call *call)
{
    PyObject *set, *member;
    int found = 0;
    Outcome outcome = lookup_typed(run, call, run->set_type, &set);
    if (outcome == DONE && set) {
        PyObject *positions = borrow_attr(set, name_positions);
        member = bytes_of(&call->argv[2]);
        found = positions && member ? PyDict_Contains(positions, member) : -1;
        Py_XDECREF(member);
    }
    return outcome == DONE ? found < 0 ? FAILED : reply_number(run, found) : outcome;
}

static Outcome scard(Run *run, const Call *call)
{
    PyObject *set, *members;
    Outcome outcome = lookup_typed(run, call, run->set_type, &set);
    if (outcome != DONE)
        return outcome;
    members = set ? borrow_attr(set, name_members) : NULL;
    return reply_number(run, members ? PyList_GET_SIZE(members) : 0);
}

static Outcome smembers(Run *run, const Call *call)
{
    PyObject *set, *members;
    Py_ssize_t count;
    Outcome outcome = lookup_typed(run, call, run->set_type, &set);
    if (outcome != DONE)
        return outcome;
    members = set ? borrow_attr(set, name_members) : NULL;
    count = members ? PyList_GET_SIZE(members) : 0;
    if (!put_number(&run->replies, run->replies.proto == 3 ? '~' : '*', count))
        return FALLBACK;
    for (Py_ssize_t i = 0; i < count; i++)
        if (!put_bulk(&run->replies, PyList_GET_ITEM(members, i)))
            return FALLBACK;
    return DONE;
}

/* Handles only a missing key, the common case when clients poll a queue. */
static Outcome spop(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = find(run, call->slot, call->key, &value);
    return outcome == DONE && !value ? reply_bulk(run, NULL) : FALLBACK;
}

#endif
