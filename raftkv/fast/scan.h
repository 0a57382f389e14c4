/* Classifies client input without creating an object for any argument; plain.py defines the results. */
#pragma once

#include "objects.h"

enum { LOCAL, READ, WRITE, SESSION };
enum { DISTINCT_MAX = 64 }; /* different commands in one pipeline */

/* What a client may send. `permit` and `table` are NULL or None if there is none. */
typedef struct {
    Py_ssize_t arg_bytes_max;
    PyObject *permit, *table;
} Rules;

/* The commands seen so far. The names are borrowed from the table, which must not change while a summary is in use. */
typedef struct {
    Py_ssize_t count, times[DISTINCT_MAX];
    PyObject *last, *names[DISTINCT_MAX];
    int kind, distinct;
    int needs_rights; /* whether a restricted user has sent a script */
} Summary;

/* Add one count, or all those of a summary, to a dict of counts by name. Return false with an exception if memory runs out. */
int add_count(PyObject *counts, PyObject *name, Py_ssize_t times);
int summary_tally(const Summary *summary, PyObject *counts);

/* Consume the data commands at *at, up to the first that is incomplete, unknown or not permitted. The caller must check
 * for an exception. */
void scan_commands(const char **at, const char *end, const Rules *rules, Summary *summary);

/* Consume a command that consists of its name alone. */
int read_bare(const char **at, const char *end, const char *upper);

/* Consume one transaction or session request, and return its ScannedGroup. NULL: there is none, or an exception. */
PyObject *read_group(const char **at, const char *end, const Rules *rules, Summary *summary);
