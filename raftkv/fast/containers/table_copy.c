/* Copies a table in linear time. COPY, branches and CHECK hooks depend on that, and scripts are charged accordingly.
 *
 * The trees of an indexed table are copied node by node. The entries are renumbered first, so that an entry's `order`
 * is the position of its copy in an array. If a journal relies on the numbers, both tables keep them, and the position
 * takes a binary search. The caller must prevent changes to the table, also during a pause. */
#include "iteration.h"
#include "table.h"

typedef struct {
    TreeEntry **entries;
    uint32_t *orders; /* of the entries, or NULL if they equal the positions */
    uint32_t count;
} Copies;

static inline TreeEntry *copy_of(const Copies *copies, uint32_t order)
{
    uint32_t at = copies->orders ? 0 : order;
    for (uint32_t left = copies->orders ? copies->count : 0; left > 1; left -= left / 2)
        at += copies->orders[at + left / 2] <= order ? left / 2 : 0;
    return copies->entries[at];
}

/* Copy the entries in order, and return how many were copied before an exception. */
static size_t copy_entries(const Table *source, const Copies *copies)
{
    size_t done = 0;
    Path path;
    for (tree_seek(&indexes_of(source)->by_order, 0, &path); done < source->count; path_advance(&path)) {
        const TreeEntry *entry = path_entry(&path);
        size_t size = row_size(source, entry->row);
        if (!(copies->entries[done] = new_entry(entry->order, entry->row, size)))
            break;
        if (copies->orders)
            copies->orders[done] = entry->order;
        if (source->had_references)
            retain_elements(copies->entries[done]->row, size, 0);
        if (++done % PAUSE_EVERY == 0 && !pause_loop())
            break;
    }
    return done;
}

/* Return NULL on an exception. The depth of this recursion is at most HEIGHT_MAX. */
static Node *copy_subtree(Node *node, const Copies *copies)
{
    Node *copy = data_malloc(node_bytes(node));
    if (!copy)
        return (Node *)PyErr_NoMemory();
    memcpy(copy, node, node_bytes(node));
    for (int i = 0; i < node->count; i++)
        copy->entries[i] = copy_of(copies, node->entries[i]->order);
    for (int i = 0; node->is_inner && i < node->count; i++)
        if ((!i && !pause_loop()) || !(inner(copy)->children[i] = copy_subtree(inner(node)->children[i], copies))) {
            copy->count = i;
            free_subtree(copy);
            return NULL;
        }
    return copy;
}

static int copy_indexed(Table *copy, const Table *source)
{
    int has_gaps = source->kind != SET_TABLE && indexes_of(source)->next_order != source->count && is_journaled(source);
    Copies copies = {PyMem_RawMalloc(source->count * (sizeof(TreeEntry *) + has_gaps * sizeof(uint32_t))), NULL, source->count};
    Indexes *indexes = copies.entries ? data_malloc(sizeof *indexes) : NULL;
    size_t copied;
    if (!indexes) {
        PyMem_RawFree(copies.entries);
        return (PyErr_NoMemory(), 0);
    }
    copies.orders = has_gaps ? (uint32_t *)(copies.entries + copies.count) : NULL;
    renumber_entries(source);
    *indexes = *indexes_of(source);
    copied = copy_entries(source, &copies);
    Tree *trees[] = {&indexes->by_name, &indexes->by_order, &indexes->by_score};
    for (int i = 0; i < 3; i++)
        trees[i]->root = trees[i]->root && !PyErr_Occurred() ? copy_subtree(trees[i]->root, &copies) : NULL;
    while (PyErr_Occurred() && copied)
        discard_entry(source, copies.entries[--copied]);
    PyMem_RawFree(copies.entries);
    copy->rows = (uint8_t *)indexes;
    copy->is_indexed = 1;
    copy->count = (uint32_t)copied; /* after an exception, table_clear() frees only the nodes */
    return !PyErr_Occurred();
}

int copy_rows(Table *copy, const Table *source, int detach)
{
    copy->is_queue = source->is_queue;
    if (!source->count)
        return 1;
    copy->had_references = source->had_references;
    if (source->is_indexed)
        return detach ? index_rows(copy, source, 1) : copy_indexed(copy, source);
    if (!splice_rows(copy, 0, 0, source->rows, source->size))
        return 0;
    copy->count = source->count;
    copy->width = source->width;
    if (copy->had_references)
        retain_elements(copy->rows, copy->size, detach);
    return 1;
}
