/* Commands on strings; see keys.h. */
#ifndef RAFTKV_STRINGS_H
#define RAFTKV_STRINGS_H

#include "keys.h"

/* ---------------------------------------------------------------- read */
static Outcome get(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = look(run, call, &PyBytes_Type, &value);
    return outcome == DONE ? answer_bulk(run, value) : outcome;
}

static Outcome mget(Run *run, const Call *call)
{
    if (!put_number(&run->replies, '*', call->count - 1))
        return UNUSUAL;
    for (int i = 1; i < call->count; i++) {
        PyObject *key = bytes_of(&call->words[i]), *value;
        Outcome outcome = key ? find(run, slot_of(&call->words[i]), key, &value) : FAILED;
        Py_XDECREF(key);
        if (outcome != DONE)
            return outcome;
        if (!(value && PyBytes_CheckExact(value) ? put_bulk(&run->replies, value) : put_nil(&run->replies)))
            return UNUSUAL;
    }
    return DONE;
}

static Outcome strlen_(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = look(run, call, &PyBytes_Type, &value);
    return outcome == DONE ? answer_number(run, value ? PyBytes_GET_SIZE(value) : 0) : outcome;
}

/* ---------------------------------------------------------------- store */
typedef enum { ALWAYS, NX, XX } Condition;

typedef struct {
    Condition condition;
    int get, keep_ttl;
    long long life_ms; /* 0: for ever */
} Options;

/* What follows the value of a SET; false for what Python would refuse, and for some that it would not. */
static int read_options(const Call *call, Options *options)
{
    for (int i = 3; i < call->count; i++) {
        const Word *word = &call->words[i];
        if (is_word(word, "NX") && options->condition != XX)
            options->condition = NX;
        else if (is_word(word, "XX") && options->condition != NX)
            options->condition = XX;
        else if (is_word(word, "GET"))
            options->get = 1;
        else if (is_word(word, "KEEPTTL") && !options->life_ms)
            options->keep_ttl = 1;
        else if (i + 1 == call->count || options->keep_ttl || options->life_ms ||
                 !(options->life_ms = life_of(word, &call->words[++i])))
            return 0;
    }
    return 1;
}

static Outcome store_word(Run *run, const Call *call, const Word *word, const Options *options)
{
    PyObject *value = bytes_of(word);
    Outcome outcome = !value              ? FAILED
                      : options->keep_ttl ? keep(run, call->slot, call->key, value)
                                          : store(run, call->slot, call->key, value);
    Py_XDECREF(value);
    return outcome == DONE && options->life_ms ? set_deadline(run, call, options->life_ms) : outcome;
}

static Outcome set(Run *run, const Call *call)
{
    Options options = {0};
    if (!read_options(call, &options) || (options.condition == NX && run->eventual))
        return UNUSUAL;
    if (options.condition || options.get || options.keep_ttl) {
        PyObject *old;
        Outcome outcome = options.get ? look(run, call, &PyBytes_Type, &old) : find(run, call->slot, call->key, &old);
        if (outcome != DONE)
            return outcome;
        if (options.condition == (old ? NX : XX))
            return answer_bulk(run, options.get ? old : NULL);
        if (options.get)
            return answer_bulk(run, old) == DONE ? store_word(run, call, &call->words[2], &options) : UNUSUAL;
    }
    return store_word(run, call, &call->words[2], &options) == DONE ? answer_text(run, "+OK\r\n") : FAILED;
}

static Outcome setnx(Run *run, const Call *call)
{
    static const Options PLAIN = {0};
    PyObject *old;
    Outcome outcome = find(run, call->slot, call->key, &old);
    int fresh = !old;
    if (outcome == DONE && fresh)
        outcome = store_word(run, call, &call->words[2], &PLAIN);
    return outcome == DONE ? answer_number(run, fresh) : outcome;
}

static Outcome set_for(Run *run, const Call *call, const char *unit)
{
    const Word name = {unit, 2};
    const Options options = {.life_ms = life_of(&name, &call->words[2])};
    if (!options.life_ms)
        return UNUSUAL;
    return store_word(run, call, &call->words[3], &options) == DONE ? answer_text(run, "+OK\r\n") : FAILED;
}

static Outcome setex(Run *run, const Call *call) { return set_for(run, call, "EX"); }

static Outcome psetex(Run *run, const Call *call) { return set_for(run, call, "PX"); }

static Outcome mset(Run *run, const Call *call)
{
    if (call->count % 2 == 0)
        return UNUSUAL;
    for (int i = 1; i < call->count; i += 2) {
        PyObject *key = bytes_of(&call->words[i]), *value = bytes_of(&call->words[i + 1]);
        Outcome outcome = key && value ? store(run, slot_of(&call->words[i]), key, value) : FAILED;
        Py_XDECREF(key);
        Py_XDECREF(value);
        if (outcome != DONE)
            return outcome;
    }
    return answer_text(run, "+OK\r\n");
}

/* ---------------------------------------------------------------- read and change */
static Outcome getdel(Run *run, const Call *call)
{
    PyObject *value;
    Outcome outcome = look(run, call, &PyBytes_Type, &value);
    if (outcome == DONE)
        outcome = answer_bulk(run, value);
    return outcome == DONE && value ? drop(run, call->slot, call->key) : outcome;
}

static Outcome getex(Run *run, const Call *call)
{
    PyObject *value;
    long long life_ms = call->count == 4 ? life_of(&call->words[2], &call->words[3]) : 0;
    int lasting = call->count == 3 && is_word(&call->words[2], "PERSIST");
    Outcome outcome = call->count == 2 || life_ms || lasting ? look(run, call, &PyBytes_Type, &value) : UNUSUAL;
    if (outcome == DONE)
        outcome = answer_bulk(run, value);
    if (outcome != DONE || !value)
        return outcome;
    if (life_ms)
        return set_deadline(run, call, life_ms);
    if (!lasting || !deadline_of(run, call->key))
        return DONE;
    tell(run, call->slot, call->key);
    return forget_deadline(run, call->key);
}

static Outcome append(Run *run, const Call *call)
{
    const Word *tail = &call->words[2];
    PyObject *old, *value;
    Py_ssize_t size;
    Outcome outcome = look(run, call, &PyBytes_Type, &old);
    if (outcome != DONE)
        return outcome;
    size = old ? PyBytes_GET_SIZE(old) : 0;
    if (size + tail->size > STRING_BYTES_MAX)
        return UNUSUAL;
    value = PyBytes_FromStringAndSize(NULL, size + tail->size);
    if (!value)
        return FAILED;
    if (size)
        memcpy(PyBytes_AS_STRING(value), PyBytes_AS_STRING(old), size);
    memcpy(PyBytes_AS_STRING(value) + size, tail->at, tail->size);
    outcome = keep(run, call->slot, call->key, value);
    size = PyBytes_GET_SIZE(value);
    Py_DECREF(value);
    return outcome == DONE ? answer_number(run, size) : outcome;
}

/* ---------------------------------------------------------------- count */
/* The decimal text of a number, as an object. */
static PyObject *text_of(long long number)
{
    char text[LINE_MAX_BYTES];
    return PyBytes_FromStringAndSize(text + 1, write_number(text, ' ', number) - 3);
}

/* The number in a string that may be missing (0); false for what does not fit, or is none. */
static int number_held(PyObject *value, long long *number)
{
    *number = 0;
    return !value || whole_number(PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value), DIGITS_MAX, number);
}

static Outcome add(Run *run, const Call *call, long long increment)
{
    PyObject *value;
    long long number;
    Outcome outcome = look(run, call, &PyBytes_Type, &value);
    if (outcome != DONE || !number_held(value, &number))
        return UNUSUAL;
    number += increment; /* both have at most 18 digits */
    value = text_of(number);
    outcome = value ? keep(run, call->slot, call->key, value) : FAILED;
    Py_XDECREF(value);
    return outcome == DONE ? answer_number(run, number) : outcome;
}

static Outcome incr(Run *run, const Call *call) { return add(run, call, 1); }

static Outcome decr(Run *run, const Call *call) { return add(run, call, -1); }

static Outcome incrby(Run *run, const Call *call)
{
    long long increment;
    return number_in(&call->words[2], &increment) ? add(run, call, increment) : UNUSUAL;
}

static Outcome decrby(Run *run, const Call *call)
{
    long long decrement;
    return number_in(&call->words[2], &decrement) ? add(run, call, -decrement) : UNUSUAL;
}

#endif
