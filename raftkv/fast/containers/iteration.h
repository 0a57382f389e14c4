/* What the container types share as Python objects: iteration, filling from iterables, comparison and repr.
 *
 * One long call into C would keep the GIL from the heartbeat thread, so long loops call pause_loop(). */
#pragma once

#include "elements.h"

enum { FIRST_BATCH = 16, PAUSE_EVERY = 4096 };

/* Let the interpreter switch threads and handle signals, as it does whenever it enters a Python function. Releasing the
 * GIL here would not do: it would be taken back before another thread wakes up. Return false on an exception. */
int pause_loop(void);

/* Count a step of a loop, and pause if that is due. */
static inline int pause_after(size_t *steps) { return ++*steps % PAUSE_EVERY || pause_loop(); }

int read_element(PyObject *given, Element *element);
int check_index(Py_ssize_t index, size_t count);

/* Read the arguments (start, stop), which must lie in 0..count unless the range is empty. */
int read_span(PyObject *const *args, Py_ssize_t nargs, Py_ssize_t count, Py_ssize_t *start, Py_ssize_t *stop);

/* Call `add` for each item. It returns 1, 0, or -1 on an exception. Return the sum, or -1. */
Py_ssize_t add_all(PyObject *self, PyObject *items, int (*add)(PyObject *self, PyObject *item));

/* Returns a list of the items from start to stop, which exist. `what` selects their order and form. */
typedef PyObject *(*Fetch)(PyObject *owner, Py_ssize_t start, Py_ssize_t stop, int what);

typedef struct {
    PyObject *owner;
    Fetch fetch;
    const uint32_t *count; /* the owner's */
    Py_ssize_t start, stop;
    int what, backwards;
} Span;

PyObject *iterate_span(Span span, Py_ssize_t first_batch);
PyObject *list_span(Span span);

/* Compare containers by the built-in lists or dicts that `contents` makes of them. */
PyObject *compare_contents(PyObject *self, PyObject *other, int op, PyTypeObject *type, PyObject *(*contents)(PyObject *));

/* The reference to `contents` is consumed. */
PyObject *repr_of(PyObject *self, PyObject *contents);

PyObject *repr_as_list(PyObject *self);
int iteration_init(void);
