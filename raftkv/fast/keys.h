/* Commands on keys of any type, and their time to live. The meaning of each command is that of the function of its name
 * in raftkv/commands/; whatever these would refuse, or do in a rare way, is UNUSUAL here. */
#ifndef RAFTKV_KEYS_H
#define RAFTKV_KEYS_H

#include "database.h"

/* ---------------------------------------------------------------- existence */
static Outcome exists(Run *run, const Call *call)
{
    int found = 0;
    for (int i = 1; i < call->count; i++) {
        PyObject *key = bytes_of(&call->words[i]), *value;
        Outcome outcome = key ? peek(run, slot_of(&call->words[i]), key, &value) : FAILED;
        Py_XDECREF(key);
        if (outcome != DONE)
            return outcome;
        found += value != NULL;
    }
    return answer_number(run, found);
}

static Outcome del(Run *run, const Call *call)
{
    int found = 0;
    for (int i = 1; i < call->count; i++) {
        int slot = slot_of(&call->words[i]), there;
        PyObject *key = bytes_of(&call->words[i]), *value;
        /* A key whose time has come goes, too, but does not count: never UNUSUAL, for others may be gone already. */
        Outcome outcome = key ? peek(run, slot, key, &value) : FAILED;
        there = outcome == DONE && value;
        found += there;
        if (outcome == UNUSUAL || there)
            outcome = drop(run, slot, key);
        Py_XDECREF(key);
        if (outcome == FAILED)
            return FAILED;
    }
    return answer_number(run, found);
}

static Outcome type(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = peek(run, call->slot, call->key, &value);
    if (outcome != DONE)
        return outcome;
    if (value && !PyBytes_CheckExact(value) && !PyDict_CheckExact(value) && !is_type(value, deque_type) &&
        !is_type(value, run->set_type) && !is_type(value, run->zset_type))
        return UNUSUAL;
    return answer_text(run, !value                            ? "+none\r\n"
                            : PyBytes_CheckExact(value)       ? "+string\r\n"
                            : PyDict_CheckExact(value)        ? "+hash\r\n"
                            : is_type(value, deque_type)      ? "+list\r\n"
                            : is_type(value, run->set_type)   ? "+set\r\n"
                                                              : "+zset\r\n");
}

/* ---------------------------------------------------------------- time to live */
enum { LIFE_DIGITS_MAX = 12 }; /* of seconds: far from any overflow */

/* The value of an option EX or PX in milliseconds; 0 for anything else. */
static inline long long life_of(const Word *name, const Word *number)
{
    long long units;
    int unit_ms = is_word(name, "EX") ? 1000 : is_word(name, "PX") ? 1 : 0;
    return whole_number(number->at, number->size, LIFE_DIGITS_MAX, &units) && units > 0 ? units * unit_ms : 0;
}

/* Let the first key, which is there, expire so many milliseconds from now. */
static Outcome set_deadline(Run *run, const Call *call, long long life_ms)
{
    long long before = deadline_of(run, call->key), at_ms = run->now_ms + life_ms;
    PyObject *at = PyLong_FromLongLong(at_ms);
    Outcome outcome = FAILED;
    if (at && !PyDict_SetItem(run->deadlines, call->key, at)) {
        if (before)
            expiry_discard(run->order, before, call->key);
        outcome = expiry_add(run->order, at_ms, call->key) ? DONE : FAILED;
    }
    tell(run, call->slot, call->key);
    Py_XDECREF(at);
    return outcome;
}

static Outcome expire_in(Run *run, const Call *call, const char *unit)
{
    const Word name = {unit, 2};
    PyObject *value;
    long long life_ms = life_of(&name, &call->words[2]);
    Outcome outcome = life_ms ? find(run, call->slot, call->key, &value) : UNUSUAL;
    if (outcome == DONE && value)
        outcome = set_deadline(run, call, life_ms);
    return outcome == DONE ? answer_number(run, value != NULL) : outcome;
}

static Outcome expire(Run *run, const Call *call) { return expire_in(run, call, "EX"); }

static Outcome pexpire(Run *run, const Call *call) { return expire_in(run, call, "PX"); }

static Outcome time_left(Run *run, const Call *call, int unit_ms)
{
    PyObject *value;
    long long deadline;
    Outcome outcome = peek(run, call->slot, call->key, &value);
    if (outcome != DONE)
        return outcome;
    deadline = value ? deadline_of(run, call->key) : 0;
    return answer_number(run, deadline ? (deadline - run->now_ms + unit_ms / 2) / unit_ms : value ? -1 : -2);
}

static Outcome ttl(Run *run, const Call *call) { return time_left(run, call, 1000); }

static Outcome pttl(Run *run, const Call *call) { return time_left(run, call, 1); }

static Outcome persist(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = find(run, call->slot, call->key, &value);
    int expires = outcome == DONE && value && deadline_of(run, call->key);
    if (expires) {
        outcome = forget_deadline(run, call->key);
        tell(run, call->slot, call->key);
    }
    return outcome == DONE ? answer_number(run, expires) : outcome;
}

#endif
