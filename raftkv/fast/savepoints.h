/* Saves what the commands of the fast path are about to change. raftkv/store/database/savepoint.py defines the tables,
 * and undoing.py does the same for the general path. Save only if run->savepoint is set. */
#pragma once

#include "commands.h"

enum { SAVED_SAVEPOINT, SAVED_KEYS, SAVED_UNSAVED, SAVED_LOG, SAVED_ITEMS }; /* of run->savepoint */

/* Return whether an object has the form of run->savepoint. */
int is_savepoint(PyObject *parts);

/* Save the keys of a write command, and the container that it may edit. */
Outcome save_keys(const Run *run, const Command *command, const Call *call);

/* Save a key that is about to be removed from its table. Return false on an exception. */
int save_position(const Run *run, const Key *key, KeyTable *table, const KeyRow *row);
