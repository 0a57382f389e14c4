/* The session's side of a request that runs for the first time; raftkv/machine/sessions.py defines it.
 *
 * A retry, and any request that gets an error, is left to Python. So a request is checked first, without any change, and
 * is recorded in its session only after its command has run. */
#pragma once

#include "resp.h"

typedef struct {
    PyObject *by_id, *now_ms;
    Py_ssize_t replies_max;
} Sessions;

/* The references are borrowed from the request and from Sessions.by_id. */
typedef struct {
    PyObject *id, *sequence, *acknowledged, *session, *replies;
    long long newly_acknowledged; /* 0 if the request acknowledges nothing new */
} NewRequest;

/* Return the value of an int that is not negative and fits into 64 bits. -1 for anything else, including NULL. */
static inline long long natural_of(PyObject *number)
{
    int overflow;
    long long value = number && PyLong_CheckExact(number) ? PyLong_AsLongLongAndOverflow(number, &overflow) : -1;
    return Py_MAX(value, -1);
}

/* Return whether the SessionRequest `run` must execute now. The caller must check for an exception. */
int find_new_request(const Sessions *all, PyObject *run, NewRequest *one);

/* Store the reply to a request, given in RESP2, which is a string, an integer or nil. Return the request's result, or
 * NULL with an exception. `proto` is the only protocol version that a pipeline keeps, and 0 for any other request. */
PyObject *record_request(const Sessions *all, const NewRequest *one, const Replies *reply, long long proto);
