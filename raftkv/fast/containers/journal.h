/* Undoes the changes to a table or list, for savepoints. undoable.py documents the methods.
 *
 * A small container is copied. A large one gets a *journal*, to which table.c and chunks.c add the inverse of each
 * change before they make it. The undo log has one step per save(), which rewinds the journal to its length at that call.
 *
 * The log owns the journal, and the journal its container. A container has no room for a pointer, so its journal is
 * found by its address. Recording never fails a change: if memory runs out, the rollback raises instead. */
#pragma once

#include "elements.h"

typedef enum { WAS_ADDED, WAS_REPLACED, WAS_REMOVED, WAS_COPIED } ChangeKind;

typedef struct {
    ChangeKind kind;
    uint32_t count; /* the container's length before the change */
    uint32_t index; /* in a list, or of a removed row in the order of its table */
    uint32_t order; /* TreeEntry.order of a removed row */
    PyObject *name, *value; /* the old row or element; WAS_COPIED has the whole container as its value */
} Change;

typedef struct Journal Journal;

/* Return the journal that needs to know of a change that is about to be made, or NULL. */
Journal *journal_for_change(const void *container);

/* Record a change, with the old name and value that its kind needs. If the change then fails, its undo does nothing. */
void journal_record(Journal *journal, Change change, Element name, Element value);

/* Record a copy, which covers all changes until the next save(). With `empties`, a list's elements move to it. */
void journal_copy(Journal *journal, int empties);

/* Like journal_for_change(), before a container goes from `before` to `after` elements. If the journal would record a
 * copy on the way, it does so now, and NULL is returned. */
Journal *journal_for_removals(const void *container, size_t before, size_t after);

/* Return whether a journal relies on a table staying indexed and keeping its sequence numbers. */
int is_journaled(const void *container);

PyObject *container_save(PyObject *value, PyObject *log);
PyObject *container_stop_logging(PyObject *value, PyObject *none);

#define UNDO_METHODS METHOD("save", container_save, METH_O), METHOD("stop_logging", container_stop_logging, METH_NOARGS)

int journal_init(void);
