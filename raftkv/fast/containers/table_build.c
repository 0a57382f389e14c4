#include "table_build.h"
#include "iteration.h"

enum {
    RADIX_BITS = 8,
    INSERTION_SORT_MAX = 24,
    RADIX_NAME_BYTES = 64, /* names that agree this far are sorted by comparison */
};

typedef struct {
    uint64_t key;
    TreeEntry *entry;
} Slot;

/* ---------------------------------------------------------------- sorting */
static inline void insertion_sort(Slot *slots, size_t count)
{
    for (size_t done = 1, at; done < count; done++) {
        Slot slot = slots[done];
        for (at = done; at && slots[at - 1].key > slot.key; at--)
            slots[at] = slots[at - 1];
        slots[at] = slot;
    }
}

/* A radix sort in place (American flag sort), from the highest bit in which keys differ. It recurses at most 64 /
 * RADIX_BITS times. */
static int sort_by_key(Slot *slots, size_t count)
{
    uint32_t next[1 << RADIX_BITS], ends[1 << RADIX_BITS];
    uint64_t differing = 0;
    int shift;
    if (count <= INSERTION_SORT_MAX)
        return (insertion_sort(slots, count), 1);
    for (size_t i = 1; i < count; i++)
        differing |= slots[i].key ^ slots[0].key;
    if (!differing)
        return 1;
    shift = Py_MAX(64 - RADIX_BITS - __builtin_clzll(differing), 0);
    memset(ends, 0, sizeof ends);
    for (size_t i = 0; i < count; i++)
        ends[(uint8_t)(slots[i].key >> shift)]++;
    for (uint32_t digit = 0, start = 0; digit < 1 << RADIX_BITS; start = ends[digit++])
        ends[digit] += next[digit] = start;
    for (uint32_t digit = 0, start = 0; digit < 1 << RADIX_BITS; start = ends[digit++]) {
        /* Each exchange puts one slot in its place. Unlike following a cycle, none waits for the one before. */
        while (next[digit] < ends[digit])
            for (uint32_t at = next[digit]; at < ends[digit]; at++) {
                Slot slot = slots[at], *place = &slots[next[(uint8_t)(slot.key >> shift)]++];
                slots[at] = *place;
                *place = slot;
            }
        if ((ends[digit] - start > 1 && !sort_by_key(slots + start, ends[digit] - start)) || (count > 16 * PAUSE_EVERY && !pause_loop()))
            return 0;
    }
    return 1;
}

static int compare_names(const void *one, const void *other)
{
    return compare_elements(decode_element(((const Slot *)one)->entry->row), decode_element(((const Slot *)other)->entry->row));
}

/* Return eight bytes of a name, padded with zeros, as a number with the same order. */
static inline uint64_t name_key(Element name, Py_ssize_t offset)
{
    uint64_t key = 0;
    for (Py_ssize_t at = offset; at < offset + 8; at++)
        key = key << 8 | (at < name.size ? (uint8_t)name.at[at] : 0);
    return key;
}

/* Sort by key and then by name, given that names with equal keys agree before `offset`. */
static int sort_slots(Slot *slots, size_t count, Py_ssize_t offset)
{
    if (!sort_by_key(slots, count))
        return 0;
    for (size_t start = 0, stop; start < count; start = stop) {
        uint64_t key = slots[start].key;
        for (stop = start + 1; stop < count && slots[stop].key == key;)
            stop++;
        if (start / PAUSE_EVERY != stop / PAUSE_EVERY && !pause_loop())
            return 0;
        if (stop - start == 1)
            continue;
        if (offset == RADIX_NAME_BYTES) {
            qsort(slots + start, stop - start, sizeof *slots, compare_names);
            for (size_t at = start + 1; at < stop; at++)
                if (!compare_names(&slots[at - 1], &slots[at]))
                    return repeated_name();
            continue;
        }
        for (size_t at = start; at < stop; at++) {
            __builtin_prefetch(slots[Py_MIN(at + 16, count - 1)].entry->row);
            slots[at].key = name_key(decode_element(slots[at].entry->row), offset);
        }
        if (!sort_slots(slots + start, stop - start, offset + 8))
            return 0;
        for (size_t at = start; at < stop; at++)
            slots[at].key = key;
    }
    return 1;
}

/* ---------------------------------------------------------------- trees */
/* Append to a tree. `last` is the path to its last leaf, or has no nodes at first. Return false if memory runs out. */
static inline int append_slot(Tree *tree, Path *last, Slot slot)
{
    Node *leaf = last->nodes[last->leaf];
    if (!leaf || leaf->count == FANOUT) {
        if (!tree_insert(tree, tree->size, slot.key, slot.entry))
            return 0;
        tree_seek(tree, tree->size - 1, last);
        return 1;
    }
    if (leaf->key_bytes == 8)
        ((uint64_t *)(leaf + 1))[leaf->count] = slot.key;
    else if (leaf->key_bytes)
        ((uint32_t *)(leaf + 1))[leaf->count] = (uint32_t)slot.key;
    leaf->entries[leaf->count++] = slot.entry;
    for (int level = 0; level < last->leaf; level++)
        inner(last->nodes[level])->sizes[last->at[level]]++;
    tree->size++;
    return 1;
}

int append_rows(Table *table, size_t count, EncodeRow encode, void *source)
{
    Path last = {0};
    if (count > TABLE_ROWS_MAX - table->count)
        return (PyErr_NoMemory(), 0);
    if (!table->is_indexed && !index_rows(table, &(Table){.kind = table->kind}, 0))
        return 0;
    while (count--) {
        Indexes *indexes = indexes_of(table);
        uint8_t row[ROW_BYTES_MAX];
        size_t size = encode(table, source, row);
        TreeEntry *entry = size ? new_entry(table->count, row, size) : NULL;
        if (!entry || !append_slot(&indexes->by_order, &last, (Slot){entry->order, entry})) {
            release_elements(row, size);
            data_free(entry);
            return 0;
        }
        indexes->entry_bytes += entry_bytes(row, size);
        if ((indexes->next_order = ++table->count) % PAUSE_EVERY == 0 && !pause_loop())
            return 0;
    }
    return 1;
}

static int fill_tree(Table *table, Order order, Slot *slots)
{
    Indexes *indexes = indexes_of(table);
    Path path, last = {0};
    tree_seek(&indexes->by_order, 0, &path);
    for (size_t i = 0; i < table->count; path_advance(&path)) {
        TreeEntry *entry = path_entry(&path);
        slots[i] = (Slot){order == BY_SCORE ? score_key(row_score(entry->row)) : crc32_of(decode_element(entry->row)), entry};
        if (++i % PAUSE_EVERY == 0 && !pause_loop())
            return 0;
    }
    if (!sort_slots(slots, table->count, 0))
        return 0;
    for (size_t i = 0; i < table->count;)
        if (!append_slot(order == BY_SCORE ? &indexes->by_score : &indexes->by_name, &last, slots[i]) || (++i % PAUSE_EVERY == 0 && !pause_loop()))
            return 0;
    return 1;
}

int sort_rows(Table *table)
{
    Slot *slots = PyMem_RawMalloc(table->count * sizeof *slots);
    int done = slots && (!table->count || (fill_tree(table, BY_NAME, slots) && (table->kind != SCORE_TABLE || fill_tree(table, BY_SCORE, slots))));
    if (!slots)
        PyErr_NoMemory();
    PyMem_RawFree(slots);
    return done;
}
