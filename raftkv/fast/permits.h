/* The fast ACL check for restricted users; plain.py defines a permit. Python checks whatever is not allowed here. */
#pragma once

#include "resp.h"

extern PyObject *name_ping;

enum { SCRIPT_KEYS = -1, COUNTED_KEYS = -2, STREAM_KEYS = -3 }; /* as in raftkv/access/permissions.py */

/* What a permit allows one command. */
typedef struct {
    PyObject *prefixes; /* borrowed; NULL for an unrestricted user */
    long step;
    Py_ssize_t keys_after; /* the position of `numkeys` or STREAMS, once it has been seen */
    long long key_count;
} Grant;

/* Return whether the permit has a row for the command, or there is no permit. */
int find_grant(PyObject *permit, PyObject *name, Grant *grant);

/* Return whether the argument at `position` of a command with `count` words is allowed. Call this for each position in
 * turn, from 1. */
int grants(Grant *grant, Py_ssize_t position, Py_ssize_t count, const Arg *word);

int permits(PyObject *permit, PyObject *name, const Arg *argv, int count);
