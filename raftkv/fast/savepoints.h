/* Saves what the commands of the fast path are about to change. plain_savepoint.py defines the tables, and
 * raftkv/store/database/undoing.py does the same for the general path. Save only if run->savepoint is set. */
#pragma once

#include "commands.h"

typedef struct {
    PyObject_HEAD
    PyObject *keyspace, *snapshot_version, *outer;
    PyObject *arguments; /* of the constructor, or NULL once the savepoint has ended */
    PyObject *keys, *edits, *unsaved;         /* dicts */
    PyObject *held, *log, *effects, *logging; /* lists */
    Py_ssize_t log_length, effects_length;
    char is_open, is_committed, has_flushed;
} Savepoint;

extern PyTypeObject SavepointType;

enum { SAVED_SAVEPOINT, SAVED_KEYS, SAVED_ITEMS }; /* of run->savepoint */

/* Return a new reference to the SavedKeys of a database. */
PyObject *Savepoint_keys_of(Savepoint *self, PyObject *database);

/* Return whether an object has the form of SavedKeys. */
int is_saved_keys(PyObject *keys);

/* Return whether an object has the form of run->savepoint. */
int is_savepoint(PyObject *parts);

/* Save a key, but not yet its container. `record` is NULL for a missing key. Return false on an exception. */
int save_unedited(Savepoint *savepoint, KeyTable *images, const Key *key, Record *record);

/* Save the keys of a write command, and the container that it may edit. */
Outcome save_keys(const Run *run, const Command *command, const Call *call);

/* Save a key that is about to be removed from its table. Return false on an exception. */
int save_position(const Run *run, const Key *key, KeyTable *table, const KeyRow *row);
