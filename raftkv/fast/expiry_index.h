/* The keys of a database in order of (deadline, key); plain_expiry_index.py is the same in Python and documents it.
 *
 * A sorted array cut into blocks, so that no operation moves more than one block and the list of blocks. A block's page
 * holds its items back to back: each is a deadline, and a key encoded as in containers/elements.h. Copies of an index
 * share their pages until one of them changes a page. */
#pragma once

#include "containers/elements.h"

typedef struct ExpiryBlock ExpiryBlock;

typedef struct {
    PyObject_HEAD
    ExpiryBlock *blocks;
    Py_ssize_t count, room, size; /* blocks in use, blocks allocated, items */
} ExpiryIndex;

/* All functions that change an index return false, with an exception set, if memory runs out. */
int expiry_add(ExpiryIndex *self, long long at_ms, Element key);

int expiry_discard(ExpiryIndex *self, long long at_ms, Element key);
extern PyTypeObject ExpiryIndexType;
