#include "chunks.h"

enum { CHUNK_MAX = 64, BINARY_BYTES = 1 + sizeof(int64_t) };

/* These precede a chunk in its allocation, except in a list that has never needed a second chunk. */
typedef struct {
    Chunk *previous, *next;
} Links;

static inline Links *links_of(const Chunk *chunk) { return (Links *)chunk - 1; }

inline Chunk *next_chunk(Chunk *chunk) { return chunk->is_linked ? links_of(chunk)->next : chunk; }

static inline Chunk *previous_chunk(Chunk *chunk) { return chunk->is_linked ? links_of(chunk)->previous : chunk; }

static inline size_t links_bytes(int is_linked) { return is_linked ? sizeof(Links) : 0; }

static inline char *chunk_block(Chunk *chunk) { return (char *)chunk - links_bytes(chunk->is_linked); }

/* Return the bytes of a chunk's allocation up to an offset in its elements. */
static inline size_t chunk_bytes(const Chunk *chunk, size_t offset) { return links_bytes(chunk->is_linked) + sizeof(Chunk) + offset; }

inline uint32_t chunk_grains(const Chunk *chunk) { return (uint32_t)whole_grains(block_bytes(chunk_bytes(chunk, chunk->size))); }

static inline uint32_t referenced_grains(const uint8_t *run, size_t size) { return (uint32_t)(referenced_bytes(run, size) / GRAIN); }

/* ---------------------------------------------------------------- positions */
static inline Spot spot_in(Chunk *chunk, size_t index)
{
    Spot spot = {.chunk = chunk};
    while (index--)
        spot.offset += encoded_size(chunk->elements + spot.offset);
    return spot;
}

/* Return the chunk of an index, which must exist, and make the index relative to it. */
static inline Chunk *chunk_of(const List *list, size_t *index)
{
    Chunk *chunk = list->head;
    size_t first = list->count;
    if (*index < list->count / 2) {
        for (; *index >= chunk->count; chunk = next_chunk(chunk))
            *index -= chunk->count;
        return chunk;
    }
    while (first > *index) {
        chunk = previous_chunk(chunk);
        first -= chunk->count;
    }
    *index -= first;
    return chunk;
}

inline Spot list_seek(const List *list, size_t index)
{
    size_t within = index;
    Chunk *chunk = chunk_of(list, &within);
    return (Spot){.chunk = chunk, .offset = spot_in(chunk, within).offset, .index = (uint32_t)index};
}

/* ---------------------------------------------------------------- chunks */
/* Make the neighbours of a chunk that is new or has moved point to it. */
static inline void update_neighbours(Chunk *chunk, int is_alone)
{
    if (!chunk->is_linked)
        return;
    if (is_alone)
        *links_of(chunk) = (Links){chunk, chunk};
    links_of(links_of(chunk)->previous)->next = chunk;
    links_of(links_of(chunk)->next)->previous = chunk;
}

/* Write a run as a binary chunk holds it. Return false if some element is no long integer. */
static inline int encode_binary(uint8_t *to, const uint8_t *run, size_t count)
{
    for (int64_t number; count && is_long_integer(decode_element(run), &number); count--, run += encoded_size(run))
        to += encode_element(to, (Element){(char *)&number, sizeof number, NULL});
    return !count;
}

Chunk *add_chunk(List *list, Chunk *previous, int is_linked, const uint8_t *run, size_t size, size_t count)
{
    uint8_t binary[CHUNK_MAX * BINARY_BYTES];
    int is_binary = encode_binary(binary, run, count);
    size_t stored = is_binary ? count * BINARY_BYTES : size;
    char *block = data_malloc(links_bytes(is_linked) + sizeof(Chunk) + stored);
    Chunk *chunk;
    if (!block)
        return (Chunk *)PyErr_NoMemory();
    chunk = (Chunk *)(block + links_bytes(is_linked));
    *chunk = (Chunk){(uint8_t)count, (uint8_t)is_linked, (uint8_t)is_binary, (uint16_t)stored};
    memcpy(chunk->elements, is_binary ? binary : run, stored);
    if (previous)
        *links_of(chunk) = (Links){previous, next_chunk(previous)};
    else
        list->head = chunk;
    update_neighbours(chunk, !previous);
    list->grains += chunk_grains(chunk);
    return chunk;
}

/* Replace a list's only chunk by one with links. Return false if memory runs out. */
static int add_links(List *list)
{
    Chunk *bare = list->head;
    if (!add_chunk(list, NULL, 1, bare->elements, bare->size, bare->count))
        return 0;
    list->head->is_binary |= bare->is_binary;
    list->grains -= chunk_grains(bare);
    data_free(bare);
    return 1;
}

void remove_chunk(List *list, Chunk *chunk)
{
    Chunk *previous = previous_chunk(chunk), *next = next_chunk(chunk);
    if (next != chunk) {
        links_of(previous)->next = next;
        links_of(next)->previous = previous;
    }
    if (list->head == chunk)
        list->head = next == chunk ? NULL : next;
    list->count -= chunk->count;
    list->grains -= chunk_grains(chunk) + referenced_grains(chunk->elements, chunk->size);
    release_elements(chunk->elements, chunk->size);
    data_free(chunk_block(chunk));
}

/* Like splice_elements(), at a spot, where the number of elements changes by `more`. Some element must remain.
 * Return the chunk's new address, or NULL. */
static inline Chunk *splice_chunk(List *list, Spot spot, size_t removed, const uint8_t *with, size_t added, int more)
{
    Chunk *chunk = spot.chunk;
    int is_head = list->head == chunk, is_alone = next_chunk(chunk) == chunk, is_linked = chunk->is_linked;
    uint32_t before = chunk_grains(chunk) + referenced_grains(spot_bytes(spot), removed);
    char *block = splice_elements(chunk_block(chunk), chunk_bytes(chunk, chunk->size), chunk_bytes(chunk, spot.offset), removed, with, added);
    if (!block)
        return NULL;
    chunk = (Chunk *)(block + links_bytes(is_linked));
    update_neighbours(chunk, is_alone);
    list->head = is_head ? chunk : list->head;
    chunk->size = (uint16_t)(chunk->size - removed + added);
    chunk->count = (uint8_t)(chunk->count + more);
    list->count += more;
    list->grains += chunk_grains(chunk) + referenced_grains(with, added) - before;
    return chunk;
}

/* Like put_encoded(), in a binary chunk that has to become one of strings. */
static int spell_chunk(List *list, Spot spot, const uint8_t *encoded, size_t size, int is_added)
{
    uint8_t run[CHUNK_MAX * LINE_MAX_BYTES + ENCODED_MAX], *to = run;
    Chunk *chunk = spot.chunk;
    for (Spot from = {.chunk = chunk}; from.offset <= chunk->size; from.offset += BINARY_BYTES) {
        if (from.offset == spot.offset)
            to = (uint8_t *)memcpy(to, encoded, size) + size;
        if (from.offset < chunk->size && (is_added || from.offset != spot.offset))
            to += encode_element(to, spot_element(&from));
    }
    if ((chunk = splice_chunk(list, (Spot){.chunk = chunk}, chunk->size, run, to - run, is_added)))
        chunk->is_binary = 0;
    return chunk != NULL;
}

/* Add an element before a spot, or replace the one there. Return false if memory runs out. */
static inline int put_encoded(List *list, Spot spot, const uint8_t *encoded, size_t size, int is_added)
{
    uint8_t binary[BINARY_BYTES];
    size_t removed = is_added ? 0 : encoded_size(spot_bytes(spot));
    int is_binary = spot.chunk->is_binary;
    if (is_binary && !encode_binary(binary, encoded, 1))
        return spell_chunk(list, spot, encoded, size, is_added);
    return splice_chunk(list, spot, removed, is_binary ? binary : encoded, is_binary ? BINARY_BYTES : size, is_added) != NULL;
}

/* Move the second half of a full chunk to a new one. Return false if memory runs out. */
static int split_chunk(List *list, Chunk *chunk)
{
    Spot half = spot_in(chunk, CHUNK_MAX / 2);
    size_t size = chunk->size - half.offset;
    Chunk *added = add_chunk(list, chunk, 1, spot_bytes(half), size, CHUNK_MAX / 2);
    if (!added)
        return 0;
    added->is_binary |= chunk->is_binary;
    retain_elements(added->elements, added->size, 0);
    list->count += CHUNK_MAX / 2;
    list->grains += referenced_grains(added->elements, added->size);
    return splice_chunk(list, half, size, NULL, 0, -CHUNK_MAX / 2) != NULL;
}

/* ---------------------------------------------------------------- change */
static inline void record_element(List *list, ChangeKind kind, Spot spot)
{
    Journal *journal = journal_for_change(list);
    if (journal)
        journal_record(journal, (Change){kind, list->count, .index = spot.index}, EMPTY_ELEMENT,
                       kind == WAS_ADDED ? EMPTY_ELEMENT : spot_element(&spot));
}

static inline int insert_encoded(List *list, size_t index, const uint8_t *encoded, size_t size)
{
    Chunk *chunk, *tail;
    if (list->count == CHUNK_MAX && !list->head->is_linked && !add_links(list))
        return 0;
    chunk = list->head;
    tail = chunk ? previous_chunk(chunk) : NULL;
    if (index && index < list->count) {
        size_t within = index;
        chunk = chunk_of(list, &within);
        return (chunk->count < CHUNK_MAX || split_chunk(list, chunk)) && put_encoded(list, list_seek(list, index), encoded, size, 1);
    }
    chunk = index ? tail : chunk;
    if (chunk && chunk->count < CHUNK_MAX)
        return put_encoded(list, (Spot){.chunk = chunk, .offset = index ? chunk->size : 0}, encoded, size, 1);
    if (!(chunk = add_chunk(list, tail, tail != NULL, encoded, size, 1)))
        return 0;
    list->head = index ? list->head : chunk;
    list->count++;
    list->grains += referenced_grains(encoded, size);
    return 1;
}

int list_insert(List *list, size_t index, Element element)
{
    uint8_t encoded[ENCODED_MAX];
    size_t size = list->count < UINT32_MAX ? encode_element(encoded, element) : (PyErr_NoMemory(), 0);
    record_element(list, WAS_ADDED, (Spot){.index = (uint32_t)index});
    if (size && insert_encoded(list, index, encoded, size))
        return 1;
    release_elements(encoded, size);
    return 0;
}

inline int list_replace(List *list, Spot spot, Element element)
{
    uint8_t encoded[ENCODED_MAX];
    size_t size = encode_element(encoded, element);
    record_element(list, WAS_REPLACED, spot);
    if (size && put_encoded(list, spot, encoded, size, 0))
        return 1;
    release_elements(encoded, size);
    return 0;
}

void list_remove(List *list, Spot spot)
{
    record_element(list, WAS_REMOVED, spot);
    if (spot.chunk->count == 1)
        remove_chunk(list, spot.chunk);
    else
        (void)splice_chunk(list, spot, encoded_size(spot_bytes(spot)), NULL, 0, -1);
}

void list_clear(List *list)
{
    Journal *journal = journal_for_change(list);
    if (journal)
        journal_copy(journal, 1);
    while (list->head)
        remove_chunk(list, list->head);
}

int list_undo(List *list, const Change *change)
{
    if (change->kind == WAS_REMOVED)
        return list_insert(list, change->index, element_of_bytes(change->value));
    if (change->kind == WAS_REPLACED)
        return list_replace(list, list_seek(list, change->index), element_of_bytes(change->value));
    if (list->count > change->count)
        list_remove(list, list_seek(list, change->index));
    return 1;
}
