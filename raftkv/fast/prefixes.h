/* Matching of keys against the prefixes of a key filter or of placement rules; plain.py defines has_prefix(). */
#pragma once

#include "resp.h"

/* Return whether `key` starts with an item of the tuple `prefixes`, which is sorted and in which no item starts with
 * another. An item that is not a bytes object counts as a match, which leaves the command to Python. */
int matches_prefix(const Arg *key, PyObject *prefixes);

/* Return whether `placed` is a tuple of (prefix, slot), the PlacedPrefixes of raftkv/protocol/slots.py. */
int are_placed_prefixes(PyObject *placed);

/* Return the slot of the prefix in `placed` with which `key` starts, or else `slot`. `placed` may be NULL. */
int placed_slot(const Arg *key, int slot, PyObject *placed);
