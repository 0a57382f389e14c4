/* The allocator of keys and of the small parts of containers.
 *
 * Python's allocator returns memory only in arenas of 1 MiB, and the node's other objects keep nearly every arena in
 * use: an emptied node would keep two thirds of its memory. So a node keeps its data in slabs of their own, each with
 * blocks of one size, and gives every slab back to the system once it is empty.
 *
 * Until use_slabs() is called, and for larger blocks, these functions use Python's allocator, which tracemalloc can
 * observe. The caller holds the GIL. */
#pragma once

#include "../objects.h"

enum { SLAB_BLOCK_MAX = 2040 }; /* an eighth of a slab */

/* Return the size of the block that holds up to SLAB_BLOCK_MAX bytes. A large one is the largest of which as many fit. */
size_t block_size(size_t size);

void *data_malloc(size_t size);
void data_free(void *block);
void *data_realloc(void *block, size_t size);

/* The tp_alloc of the types whose tp_free is data_free(). Their subclasses in Python inherit neither. */
PyObject *data_object(PyTypeObject *type, Py_ssize_t items);
