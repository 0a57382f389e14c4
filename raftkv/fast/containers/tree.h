/* A counted B+ tree of entries, ordered by an integer key and then by name. It does not own the entries.
 *
 * An inner node holds the size and the first slot of each child, so a search gives a rank and a rank gives an entry,
 * both in O(log n). All changes are by rank. A tree grows one node at a time, so it never stops to rehash, and no
 * choice of names can unbalance it. */
#pragma once

#include "elements.h"

enum {
    FANOUT = 31,     /* leaves take 256, 384 or 504 bytes */
    SHARED_MIN = 4,  /* a full leaf passes slots to a neighbour with this much room, instead of splitting */
    MERGED_MAX = 20, /* neighbouring inner nodes merge if together they have at most this many slots */
    SPARSE_MAX = 24, /* the leaves of a node are refilled once they average this many slots, not counting one leaf */
    REFILLED = 28,   /* the slots that each then gets */
    HEIGHT_MAX = 24, /* 2^32 entries need about ten levels */
};

typedef struct {
    uint32_t order;
    uint8_t row[]; /* encoded elements, starting with the name */
} TreeEntry;

/* FANOUT keys follow a node. A leaf with keys of 0 bytes uses the `order` of its entries. */
typedef struct {
    TreeEntry *entries[FANOUT];
    int count;
    uint8_t is_inner, key_bytes;
} Node;

typedef struct {
    Node node;
    uint64_t room_for_keys[FANOUT];
    Node *children[FANOUT];
    uint32_t sizes[FANOUT];
} Inner;

typedef struct {
    Node *root; /* NULL if the tree is empty */
    size_t size, bytes;
    int height;    /* the number of inner levels */
    int key_bytes; /* in a leaf: 0, 4 or 8 */
} Tree;

/* A slot of a leaf, and the way to it from the root. */
typedef struct {
    Node *nodes[HEIGHT_MAX];
    int at[HEIGHT_MAX];
    int leaf;
} Path;

static inline Inner *inner(Node *node) { return (Inner *)node; }

static inline size_t node_bytes(const Node *node) { return node->is_inner ? sizeof(Inner) : sizeof(Node) + FANOUT * node->key_bytes; }

/* Return the number of entries before (key, name). If `found` is given, set it to the equal entry or to NULL. */
size_t tree_search(const Tree *tree, uint64_t key, Element name, TreeEntry **found);

/* Return the rank of an entry of a tree by `order`. It is found by its address, so that no other entry is read. */
size_t tree_rank_of(const Tree *tree, const TreeEntry *entry);

/* Find the slot of a rank, which must exist. */
void tree_seek(const Tree *tree, size_t rank, Path *path);

static inline TreeEntry *path_entry(const Path *path) { return path->nodes[path->leaf]->entries[path->at[path->leaf]]; }

/* Move to the next slot. After the last one, the path is invalid. */
void path_advance(Path *path);

/* Insert an entry at the rank where it belongs. Full nodes are split on the way down, so that a failed allocation
 * leaves a valid tree with the same entries. Return false then. */
int tree_insert(Tree *tree, size_t rank, uint64_t key, TreeEntry *entry);

/* Put another entry at a rank. It takes over the key. */
void tree_replace(Tree *tree, size_t rank, TreeEntry *entry);

void tree_remove(Tree *tree, size_t rank);

/* In a tree by `order`, number the entries from `next` on, and return the number after the last. The depth of this
 * recursion, and of the next, is at most HEIGHT_MAX. */
uint32_t renumber_subtree(Node *node, uint32_t next);

void free_subtree(Node *node);
