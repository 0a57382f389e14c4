#include "sweep.h"
#include "iteration.h"

enum {
    SWEPT_MIN = 64,
    SWEPT_SHARE = 32, /* removing one row costs as much as passing over this many */
};

static const uint32_t REMOVED = UINT32_MAX; /* as TreeEntry.order, which is always lower */

typedef struct {
    Table *table;
    Tree *tree;
    int is_interrupted;
} Sweep;

static inline void pause_sweep(Sweep *sweep) { sweep->is_interrupted = sweep->is_interrupted || !pause_loop(); }

static inline uint64_t slot_key(const Node *node, int at)
{
    const void *keys = node + 1;
    return node->key_bytes == 8 ? ((const uint64_t *)keys)[at] : node->key_bytes ? ((const uint32_t *)keys)[at] : node->entries[at]->order;
}

/* Append the key and entry of a slot to a node. */
static inline void append_slot(Node *to, const Node *from, int at)
{
    if (to->key_bytes == 8)
        ((uint64_t *)(to + 1))[to->count] = slot_key(from, at);
    else if (to->key_bytes)
        ((uint32_t *)(to + 1))[to->count] = (uint32_t)slot_key(from, at);
    to->entries[to->count++] = from->entries[at];
}

static inline void append_child(Node *parent, Node *child, uint32_t size)
{
    inner(parent)->children[parent->count] = child;
    inner(parent)->sizes[parent->count] = size;
    append_slot(parent, child, 0);
}

static void drop_node(Tree *tree, Node *node)
{
    tree->bytes -= block_bytes(node_bytes(node));
    data_free(node);
}

/* Give a swept child back to its parent, or merge it into the previous child if it fits. */
static void keep_child(Tree *tree, Node *parent, Node *child, uint32_t size)
{
    Node *previous = parent->count ? inner(parent)->children[parent->count - 1] : NULL;
    if (size && (!previous || previous->count + child->count > FANOUT)) {
        append_child(parent, child, size);
        return;
    }
    for (int i = 0; i < child->count; i++)
        if (child->is_inner)
            append_child(previous, inner(child)->children[i], inner(child)->sizes[i]);
        else
            append_slot(previous, child, i);
    if (size)
        inner(parent)->sizes[parent->count - 1] += size;
    drop_node(tree, child);
}

/* The tree by order comes last, and frees the entries. */
static uint32_t sweep_leaf(const Sweep *sweep, Node *leaf)
{
    Indexes *indexes = indexes_of(sweep->table);
    int count = leaf->count;
    leaf->count = 0;
    for (int i = 0; i < count; i++)
        __builtin_prefetch(leaf->entries[i]);
    for (int i = 0; i < count; i++) {
        TreeEntry *entry = leaf->entries[i];
        if (entry->order != REMOVED) {
            append_slot(leaf, leaf, i);
        } else if (sweep->tree == &indexes->by_order) {
            indexes->entry_bytes -= entry_bytes(entry->row, row_size(sweep->table, entry->row));
            discard_entry(sweep->table, entry);
        }
    }
    return leaf->count;
}

/* Return the number of entries that remain. The depth of this recursion is at most HEIGHT_MAX. */
static uint32_t sweep_subtree(Sweep *sweep, Node *node)
{
    uint32_t total = 0;
    int count = node->count;
    if (!node->is_inner)
        return sweep_leaf(sweep, node);
    pause_sweep(sweep);
    node->count = 0;
    for (int i = 0; i < count; i++) {
        Node *child = inner(node)->children[i];
        uint32_t size = sweep_subtree(sweep, child);
        keep_child(sweep->tree, node, child, size);
        total += size;
    }
    return total;
}

/* Some entry must remain. */
static void sweep_tree(Sweep *sweep, Tree *tree)
{
    sweep->tree = tree;
    tree->size = sweep_subtree(sweep, tree->root);
    for (Node *root; (root = tree->root)->is_inner && root->count == 1; tree->height--) {
        tree->root = inner(root)->children[0];
        drop_node(tree, root);
    }
}

/* Tell a journal of the rows in a span, as if they were removed one by one in insertion order. Return false if memory
 * runs out. */
static int record_span(Sweep *sweep, Journal *journal, size_t start, size_t stop)
{
    const Table *table = sweep->table;
    const Indexes *indexes = indexes_of(table);
    char *is_removed = PyMem_Calloc(table->count, 1);
    Path path;
    if (!is_removed)
        return (PyErr_NoMemory(), 0);
    for (tree_seek(&indexes->by_score, start, &path); start < stop; path_advance(&path)) {
        const TreeEntry *entry = path_entry(&path);
        is_removed[indexes->next_order == table->count ? entry->order : tree_rank_of(&indexes->by_order, entry)] = 1;
        if (++start % PAUSE_EVERY == 0)
            pause_sweep(sweep);
    }
    tree_seek(&indexes->by_order, 0, &path);
    for (uint32_t rank = 0, removed = 0; rank < table->count; path_advance(&path)) {
        const TreeEntry *entry = path_entry(&path);
        if (is_removed[rank] && journal_for_change(table)) { /* a journal gives up if memory runs out */
            Change change = {WAS_REMOVED, table->count - removed, rank - removed, .order = entry->order};
            journal_record(journal, change, decode_element(entry->row), row_value(entry->row));
            removed++;
        }
        if (++rank % PAUSE_EVERY == 0)
            pause_sweep(sweep);
    }
    PyMem_Free(is_removed);
    return 1;
}

int is_worth_sweeping(const Table *table, size_t removed)
{
    return table->is_indexed && removed >= SWEPT_MIN && removed >= table->count / SWEPT_SHARE;
}

int sweep_span(Table *table, size_t start, size_t stop)
{
    Journal *journal = journal_for_removals(table, table->count, table->count - (stop - start));
    Indexes *indexes = indexes_of(table);
    Sweep sweep = {.table = table};
    TreeEntry *last;
    Path path;
    if (journal && !record_span(&sweep, journal, start, stop - 1))
        return 0;
    for (tree_seek(&indexes->by_score, start, &path); ++start < stop; path_advance(&path)) {
        path_entry(&path)->order = REMOVED;
        if (start % PAUSE_EVERY == 0)
            pause_sweep(&sweep);
    }
    last = path_entry(&path);
    sweep_tree(&sweep, &indexes->by_score);
    sweep_tree(&sweep, &indexes->by_name);
    sweep_tree(&sweep, &indexes->by_order);
    table->count = (uint32_t)indexes->by_order.size;
    (void)table_remove(table, decode_element(last->row)); /* removed singly, so that a table that has become small is packed */
    return !sweep.is_interrupted;
}
