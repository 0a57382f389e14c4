/* Matching of keys against the prefixes of a key filter; plain.py defines has_prefix(). */
#pragma once

#include "resp.h"

/* Return whether `key` starts with an item of the tuple `prefixes`, which is sorted and in which no item starts with
 * another. An item that is not a bytes object counts as a match, which leaves the command to Python. */
int matches_prefix(const Arg *key, PyObject *prefixes);
