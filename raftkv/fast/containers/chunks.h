/* The structure behind lists: a ring of chunks, each with up to CHUNK_MAX encoded elements in one allocation.
 *
 * No chunk is empty. An index is reached from the nearer end. A change that fails for lack of memory changes no element. */
#pragma once

#include "integers.h"
#include "journal.h"

typedef struct {
    uint8_t count, is_linked : 1;
    uint8_t is_binary : 1; /* every element is_long_integer(), and is encoded as the string of its 8 bytes */
    uint16_t size;
    uint8_t elements[];
} Chunk;

typedef struct {
    PyObject_HEAD
    Chunk *head; /* NULL if the list is empty */
    uint32_t count;
    uint32_t grains; /* the memory of the chunks and their long strings, in units of GRAIN */
} List;

/* An element's position, valid until the list changes. */
typedef struct {
    Chunk *chunk;
    uint32_t offset, index; /* in the chunk, and in the list */
    uint8_t spelled[LINE_MAX_BYTES];
} Spot;

Chunk *next_chunk(Chunk *chunk);
uint32_t chunk_grains(const Chunk *chunk);

static inline size_t list_memory(const List *list) { return allocated_bytes(Py_TYPE(list)->tp_basicsize) + (size_t)list->grains * GRAIN; }

Spot list_seek(const List *list, size_t index);

static inline uint8_t *spot_bytes(Spot spot) { return spot.chunk->elements + spot.offset; }

/* Return the element at a spot. It is valid only until the spot is read again. */
static inline Element spot_element(Spot *spot)
{
    int64_t number;
    if (!spot->chunk->is_binary)
        return decode_element(spot_bytes(*spot));
    memcpy(&number, spot_bytes(*spot) + 1, sizeof number);
    return decode_element(spell_integer(spot->spelled, number));
}

/* Return the element at a spot, and advance the spot. */
static inline Element list_next(Spot *spot)
{
    Element element = spot_element(spot);
    spot->index++;
    if ((spot->offset += encoded_size(spot_bytes(*spot))) == spot->chunk->size) {
        spot->chunk = next_chunk(spot->chunk);
        spot->offset = 0;
    }
    return element;
}

/* Add a copy of a run as a new chunk after `previous`, which is NULL in an empty list. Otherwise both have
 * links. The caller counts its elements and their references, and sets `is_binary` if the run is from such a chunk.
 * Return NULL if memory runs out. */
Chunk *add_chunk(List *list, Chunk *previous, int is_linked, const uint8_t *run, size_t size, size_t count);

/* Like add_chunk(), this bypasses the journal, so it is only for a list that is being built or freed. */
void remove_chunk(List *list, Chunk *chunk);

/* Insert before an index, which may be the length. Return false if memory runs out. */
int list_insert(List *list, size_t index, Element element);

int list_replace(List *list, Spot spot, Element element);
void list_remove(List *list, Spot spot);
void list_clear(List *list);

/* Undo the latest change that is not undone yet. Return false if memory runs out. */
int list_undo(List *list, const Change *change);
