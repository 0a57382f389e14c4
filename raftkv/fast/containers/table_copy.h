/* Copies a table in linear time. COPY, branches and CHECK hooks depend on that, and scripts are charged accordingly.
 *
 * The trees of an indexed table are copied node by node. To find the copy of an entry, its address is kept meanwhile in
 * the original's `order`, which only changes to a table read. The caller must prevent those, also during a pause. */
#ifndef RAFTKV_TABLE_COPY_H
#define RAFTKV_TABLE_COPY_H

#include "iteration.h"
#include "table.h"

static inline TreeEntry *copy_of(const TreeEntry *entry) { return (TreeEntry *)(uintptr_t)entry->order; }

/* Copy the entries in order, and return how many were copied before an exception. */
static size_t copy_entries(const Table *source)
{
    size_t done = 0;
    Path path;
    for (tree_seek(&indexes_of(source)->by_order, 0, &path); done < source->count; path_advance(&path)) {
        TreeEntry *entry = path_entry(&path);
        size_t size = row_size(source, entry->row);
        TreeEntry *copy = new_entry(entry->order, entry->row, size);
        if (!copy)
            break;
        if (source->had_references)
            retain_elements(copy->row, size, 0);
        entry->order = (uintptr_t)copy;
        if (++done % PAUSE_EVERY == 0 && !pause_loop())
            break;
    }
    return done;
}

/* Give the first `count` entries their `order` back, and free their copies unless those are `kept`. */
static void restore_entries(const Table *source, size_t count, int kept)
{
    Path path;
    for (tree_seek(&indexes_of(source)->by_order, 0, &path); count; count--, path_advance(&path)) {
        TreeEntry *entry = path_entry(&path), *copy = copy_of(entry);
        entry->order = copy->order;
        if (!kept)
            discard_entry(source, copy);
    }
}

/* Return NULL on an exception. The depth of this recursion is at most HEIGHT_MAX. */
static Node *copy_subtree(Node *node)
{
    Node *copy = PyMem_RawMalloc(node_bytes(node->is_inner));
    if (!copy)
        return (Node *)PyErr_NoMemory();
    memcpy(copy, node, node_bytes(node->is_inner));
    for (int i = 0; i < node->count; i++)
        copy->entries[i] = copy_of(node->entries[i]);
    for (int i = 0; node->is_inner && i < node->count; i++)
        if ((!i && !pause_loop()) || !(inner(copy)->children[i] = copy_subtree(inner(node)->children[i]))) {
            copy->count = i;
            free_subtree(copy);
            return NULL;
        }
    return copy;
}

static int copy_indexed(Table *copy, const Table *source)
{
    Indexes *indexes = data_malloc(sizeof *indexes);
    size_t copied;
    if (!indexes)
        return (PyErr_NoMemory(), 0);
    *indexes = *indexes_of(source);
    copied = copy_entries(source);
    Tree *trees[] = {&indexes->by_name, &indexes->by_order, &indexes->by_score};
    for (int i = 0; i < 3; i++)
        trees[i]->root = trees[i]->root && !PyErr_Occurred() ? copy_subtree(trees[i]->root) : NULL;
    restore_entries(source, copied, !PyErr_Occurred());
    copy->rows = (uint8_t *)indexes;
    copy->is_indexed = 1;
    copy->count = PyErr_Occurred() ? 0 : source->count; /* then table_clear() frees only the nodes */
    return !PyErr_Occurred();
}

/* Fill an empty table. With `detach`, nothing of the source is written to; see retain_elements(). Return false on an
 * exception. */
static int copy_rows(Table *copy, const Table *source, int detach)
{
    if (!source->count)
        return 1;
    copy->had_references = source->had_references;
    if (source->is_indexed)
        return detach ? index_rows(copy, source, 1) : copy_indexed(copy, source);
    if (!splice_rows(copy, 0, 0, source->rows, source->size))
        return 0;
    copy->count = source->count;
    if (copy->had_references)
        retain_elements(copy->rows, copy->size, detach);
    return 1;
}

#endif
