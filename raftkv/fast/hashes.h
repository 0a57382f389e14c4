/* Commands on hashes, which are dicts; see keys.h. */
#ifndef RAFTKV_HASHES_H
#define RAFTKV_HASHES_H

#include "strings.h"

static inline Outcome hash_at(const Run *run, const Call *call, PyObject **fields)
{
    return lookup_typed(run, call, &PyDict_Type, fields);
}

/* Return a borrowed reference to a field's value, or NULL if the field or the hash is missing. */
static PyObject *field_of(PyObject *fields, const Arg *word)
{
    PyObject *field = fields ? bytes_of(word) : NULL, *value = field ? PyDict_GetItemWithError(fields, field) : NULL;
    Py_XDECREF(field);
    return value;
}

/* ---------------------------------------------------------------- change */
static int put_field(PyObject *fields, const Arg *word, PyObject *value)
{
    PyObject *field = value ? bytes_of(word) : NULL;
    int failed = !field || PyDict_SetItem(fields, field, value);
    Py_XDECREF(field);
    return failed;
}

static Outcome put_fields(Run *run, const Call *call, Py_ssize_t *added)
{
    PyObject *fields;
    Outcome outcome = call->count % 2 ? FALLBACK : lookup_or_create(run, call, &PyDict_Type, &fields);
    if (outcome != DONE)
        return outcome;
    *added = -PyDict_GET_SIZE(fields);
    for (int i = 2; i < call->count && outcome == DONE; i += 2) {
        PyObject *value = bytes_of(&call->argv[i + 1]);
        if (put_field(fields, &call->argv[i], value))
            outcome = FAILED;
        Py_XDECREF(value);
    }
    *added += PyDict_GET_SIZE(fields);
    note_container_changed(run, call->slot, call->key);
    return outcome;
}

static Outcome hset(Run *run, const Call *call)
{
    Py_ssize_t added;
    Outcome outcome = put_fields(run, call, &added);
    return outcome == DONE ? reply_number(run, added) : outcome;
}

static Outcome hmset(Run *run, const Call *call)
{
    Py_ssize_t added;
    Outcome outcome = put_fields(run, call, &added);
    return outcome == DONE ? reply_text(run, "+OK\r\n") : outcome;
}

static Outcome hincrby(Run *run, const Call *call)
{
    PyObject *fields, *value;
    long long increment, number;
    Outcome outcome = number_in(&call->argv[3], &increment) ? hash_at(run, call, &fields) : FALLBACK;
    if (outcome != DONE || !parse_stored_integer(field_of(fields, &call->argv[2]), &number))
        return outcome == DONE ? FALLBACK : outcome;
    number += increment; /* both have at most 18 digits */
    value = text_of(number);
    if (!value || lookup_or_create(run, call, &PyDict_Type, &fields) != DONE || put_field(fields, &call->argv[2], value))
        outcome = FAILED;
    note_container_changed(run, call->slot, call->key);
    Py_XDECREF(value);
    return outcome == DONE ? reply_number(run, number) : outcome;
}

static Outcome hdel(Run *run, const Call *call)
{
    PyObject *fields;
    Py_ssize_t before, left;
    Outcome outcome = hash_at(run, call, &fields);
    if (outcome != DONE || !fields)
        return outcome == DONE ? reply_number(run, 0) : outcome;
    before = PyDict_GET_SIZE(fields);
    for (int i = 2; i < call->count && outcome == DONE; i++) {
        PyObject *field = bytes_of(&call->argv[i]);
        if (!field || (PyDict_Contains(fields, field) && PyDict_DelItem(fields, field)))
            outcome = FAILED;
        Py_XDECREF(field);
    }
    left = PyDict_GET_SIZE(fields);
    if (left < before && outcome == DONE)
        outcome = after_removal(run, call, left);
    return outcome == DONE ? reply_number(run, before - left) : outcome;
}

/* ---------------------------------------------------------------- read */
static Outcome hget(Run *run, const Call *call)
{
    PyObject *fields;
    Outcome outcome = hash_at(run, call, &fields);
    return outcome == DONE ? reply_bulk(run, field_of(fields, &call->argv[2])) : outcome;
}

static Outcome hexists(Run *run, const Call *call)
{
    PyObject *fields;
    Outcome outcome = hash_at(run, call, &fields);
    return outcome == DONE ? reply_number(run, field_of(fields, &call->argv[2]) != NULL) : outcome;
}

static Outcome hlen(Run *run, const Call *call)
{
    PyObject *fields;
    Outcome outcome = hash_at(run, call, &fields);
    return outcome == DONE ? reply_number(run, fields ? PyDict_GET_SIZE(fields) : 0) : outcome;
}

static Outcome hmget(Run *run, const Call *call)
{
    PyObject *fields;
    Outcome outcome = hash_at(run, call, &fields);
    if (outcome != DONE || !put_number(&run->replies, '*', call->count - 2))
        return FALLBACK;
    for (int i = 2; i < call->count; i++) {
        PyObject *value = field_of(fields, &call->argv[i]);
        if (!(value ? put_bulk(&run->replies, value) : put_nil(&run->replies)))
            return FALLBACK;
    }
    return DONE;
}

/* Reply with all field names, all values, or both. */
static Outcome whole_hash(Run *run, const Call *call, int names, int values)
{
    PyObject *fields, *field, *value;
    Py_ssize_t at = 0, count;
    char head = names && values && run->replies.proto == 3 ? '%' : '*';
    Outcome outcome = hash_at(run, call, &fields);
    if (outcome != DONE)
        return outcome;
    count = fields ? PyDict_GET_SIZE(fields) : 0;
    if (!put_number(&run->replies, head, head == '%' ? count : count * (names + values)))
        return FALLBACK;
    while (fields && PyDict_Next(fields, &at, &field, &value))
        if ((names && !put_bulk(&run->replies, field)) || (values && !put_bulk(&run->replies, value)))
            return FALLBACK;
    return DONE;
}

static Outcome hgetall(Run *run, const Call *call) { return whole_hash(run, call, 1, 1); }

static Outcome hkeys(Run *run, const Call *call) { return whole_hash(run, call, 1, 0); }

static Outcome hvals(Run *run, const Call *call) { return whole_hash(run, call, 0, 1); }

#endif
