#include "tree.h"

/* ---------------------------------------------------------------- keys */
static inline char *key_address(const Node *node, int at) { return (char *)(node + 1) + at * node->key_bytes; }

static inline uint32_t *narrow_keys(const Node *node) { return (uint32_t *)key_address(node, 0); }

static inline uint64_t *wide_keys(const Node *node) { return (uint64_t *)key_address(node, 0); }

static inline uint64_t key_at(const Node *node, int at)
{
    return node->key_bytes == 8 ? wide_keys(node)[at] : node->key_bytes ? narrow_keys(node)[at] : node->entries[at]->order;
}

static inline void set_slot(Node *node, int at, uint64_t key, TreeEntry *entry)
{
    if (node->key_bytes == 8)
        wide_keys(node)[at] = key;
    else if (node->key_bytes)
        narrow_keys(node)[at] = (uint32_t)key;
    node->entries[at] = entry;
}

/* ---------------------------------------------------------------- nodes */
static inline size_t node_memory(const Node *node) { return block_bytes(node_bytes(node)); }

static Node *new_node(Tree *tree, int is_inner)
{
    const Node empty = {.is_inner = (uint8_t)is_inner, .key_bytes = (uint8_t)(is_inner ? Py_MAX(tree->key_bytes, 4) : tree->key_bytes)};
    Node *node = data_malloc(node_bytes(&empty));
    if (!node)
        return (Node *)PyErr_NoMemory();
    *node = empty;
    tree->bytes += node_memory(node);
    return node;
}

static void free_node(Tree *tree, Node *node)
{
    tree->bytes -= node_memory(node);
    data_free(node);
}

/* Copy slots within a node, or between nodes of one level. */
static inline void move_slots(Node *to, int at, Node *from, int start, size_t count)
{
    memmove(key_address(to, at), key_address(from, start), count * to->key_bytes);
    memmove(to->entries + at, from->entries + start, count * sizeof(TreeEntry *));
    if (to->is_inner) {
        memmove(inner(to)->children + at, inner(from)->children + start, count * sizeof(Node *));
        memmove(inner(to)->sizes + at, inner(from)->sizes + start, count * sizeof(uint32_t));
    }
}

static inline void open_slot(Node *node, int at) { move_slots(node, at + 1, node, at, node->count++ - at); }

static inline void close_slot(Node *node, int at) { move_slots(node, at, node, at + 1, --node->count - at); }

static inline void copy_first_slot(Node *parent, int at)
{
    const Node *child = inner(parent)->children[at];
    set_slot(parent, at, key_at(child, 0), child->entries[0]);
}

static void add_child(Node *parent, int at, Node *child, size_t size)
{
    open_slot(parent, at);
    inner(parent)->children[at] = child;
    inner(parent)->sizes[at] = (uint32_t)size;
    copy_first_slot(parent, at);
}

/* Move the last `moved` slots of a child to a new neighbour. Return false if memory runs out. */
static int split_child(Tree *tree, Node *parent, int at, int moved)
{
    Node *left = inner(parent)->children[at], *right = new_node(tree, left->is_inner);
    uint32_t size = 0;
    if (!right)
        return 0;
    left->count -= moved;
    right->count = moved;
    move_slots(right, 0, left, left->count, moved);
    for (int i = 0; i < moved; i++)
        size += right->is_inner ? inner(right)->sizes[i] : 1;
    inner(parent)->sizes[at] -= size;
    add_child(parent, at + 1, right, size);
    return 1;
}

/* Even out the leaves at `at` and `at + 1`, if both exist and have room. This keeps leaves about 85% full, where
 * splitting alone leaves them at 70%. */
static int share_slots(Node *parent, int at)
{
    Node *left, *right;
    int moved; /* to the right */
    if (at < 0 || at + 1 >= parent->count)
        return 0;
    left = inner(parent)->children[at];
    right = inner(parent)->children[at + 1];
    if (left->is_inner || left->count + right->count > 2 * FANOUT - SHARED_MIN)
        return 0;
    if ((moved = (left->count - right->count) / 2) > 0) {
        move_slots(right, moved, right, 0, right->count);
        move_slots(right, 0, left, left->count - moved, moved);
    } else {
        move_slots(left, left->count, right, 0, -moved);
        move_slots(right, 0, right, -moved, right->count + moved);
    }
    inner(parent)->sizes[at] = left->count -= moved;
    inner(parent)->sizes[at + 1] = right->count += moved;
    copy_first_slot(parent, at + 1);
    return 1;
}

/* Merge the children at `at` and `at + 1`, if both exist and are small. */
static inline int merge_children(Tree *tree, Node *parent, int at)
{
    Node *left, *right;
    if (at < 0 || at + 1 >= parent->count)
        return 0;
    left = inner(parent)->children[at];
    right = inner(parent)->children[at + 1];
    if (left->count + right->count > MERGED_MAX)
        return 0;
    move_slots(left, left->count, right, 0, right->count);
    left->count += right->count;
    inner(parent)->sizes[at] += inner(parent)->sizes[at + 1];
    close_slot(parent, at + 1);
    free_node(tree, right);
    return 1;
}

/* Move the slots of a node's leaves to the left, and free the leaves that become empty. Merging alone would let
 * scattered removals leave them a third full. */
static void refill_leaves(Tree *tree, Node *parent)
{
    for (int at = 1; at < parent->count;) {
        Node *left = inner(parent)->children[at - 1], *right = inner(parent)->children[at];
        int moved = Py_MIN(Py_MAX(REFILLED - left->count, 0), right->count);
        move_slots(left, left->count, right, 0, moved);
        move_slots(right, 0, right, moved, right->count - moved);
        inner(parent)->sizes[at - 1] = left->count += moved;
        if ((inner(parent)->sizes[at] = right->count -= moved)) {
            copy_first_slot(parent, at++);
        } else {
            close_slot(parent, at);
            free_node(tree, right);
        }
    }
}

/* ---------------------------------------------------------------- search */
/* Count the slots before (key, name), and with `inclusive` also one that equals it. The node must have keys. */
static inline int count_before(const Node *node, uint64_t key, Element name, int inclusive)
{
    int low = 0, high;
    if (node->key_bytes == 8)
        for (int i = 0; i < node->count; i++)
            low += wide_keys(node)[i] < key;
    else if (key > UINT32_MAX)
        return node->count;
    else
        for (int i = 0; i < node->count; i++)
            low += narrow_keys(node)[i] < (uint32_t)key;
    for (high = low; high < node->count && key_at(node, high) == key;)
        high++;
    while (low < high) {
        int middle = (low + high) / 2;
        if (compare_elements(decode_element(node->entries[middle]->row), name) < inclusive)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Return the leaf where (key, name) belongs, and add the entries of earlier leaves to `rank`. The tree has a root. */
static inline const Node *find_leaf(const Tree *tree, uint64_t key, Element name, size_t *rank)
{
    Node *node = tree->root;
    while (node->is_inner) {
        int at = count_before(node, key, name, 1);
        at -= at > 0;
        for (int i = 0; i < at; i++)
            *rank += inner(node)->sizes[i];
        node = inner(node)->children[at];
    }
    return node;
}

size_t tree_search(const Tree *tree, uint64_t key, Element name, TreeEntry **found)
{
    const Node *node;
    size_t rank = 0;
    int at;
    if (found)
        *found = NULL;
    if (!tree->root)
        return 0;
    node = find_leaf(tree, key, name, &rank);
    at = count_before(node, key, name, 0);
    if (found && at < node->count && key_at(node, at) == key && !compare_elements(decode_element(node->entries[at]->row), name))
        *found = node->entries[at];
    return rank + at;
}

size_t tree_rank_of(const Tree *tree, const TreeEntry *entry)
{
    size_t rank = 0;
    for (TreeEntry *const *slot = find_leaf(tree, entry->order, decode_element(entry->row), &rank)->entries; *slot != entry; slot++)
        rank++;
    return rank;
}

void tree_seek(const Tree *tree, size_t rank, Path *path)
{
    Node *node = tree->root;
    for (path->leaf = 0; node->is_inner; path->leaf++) {
        int at = 0;
        while (rank >= inner(node)->sizes[at])
            rank -= inner(node)->sizes[at++];
        path->nodes[path->leaf] = node;
        path->at[path->leaf] = at;
        node = inner(node)->children[at];
    }
    path->nodes[path->leaf] = node;
    path->at[path->leaf] = (int)rank;
}

inline void path_advance(Path *path)
{
    int level = path->leaf;
    while (++path->at[level] == path->nodes[level]->count)
        if (!level--)
            return;
    for (; level < path->leaf; level++) {
        path->nodes[level + 1] = inner(path->nodes[level])->children[path->at[level]];
        path->at[level + 1] = 0;
    }
}

/* ---------------------------------------------------------------- change */
static void update_ancestors(const Path *path, int added)
{
    for (int level = path->leaf; level--;) {
        inner(path->nodes[level])->sizes[path->at[level]] += added;
        if (!path->at[level + 1])
            copy_first_slot(path->nodes[level], path->at[level]);
    }
}

static int raise_root(Tree *tree)
{
    Node *root = tree->height + 2 <= HEIGHT_MAX ? new_node(tree, 1) : (Node *)PyErr_NoMemory();
    if (!root)
        return 0;
    add_child(root, 0, tree->root, tree->size);
    tree->root = root;
    tree->height++;
    return 1;
}

int tree_insert(Tree *tree, size_t rank, uint64_t key, TreeEntry *entry)
{
    int moved = rank == tree->size ? 1 : FANOUT / 2; /* appending leaves the nodes full */
    Path path;
    Node *node;
    if (tree->root ? tree->root->count == FANOUT && !raise_root(tree) : !(tree->root = new_node(tree, 0)))
        return 0;
    for (node = tree->root, path.leaf = 0; node->is_inner; path.leaf++) {
        const uint32_t *sizes = inner(node)->sizes;
        int at = 0;
        while (rank > sizes[at])
            rank -= sizes[at++];
        if (inner(node)->children[at]->count == FANOUT) {
            size_t before = at ? sizes[at - 1] : 0;
            if (share_slots(node, at - 1)) {
                rank += before;
                at--;
            } else if (!share_slots(node, at) && !split_child(tree, node, at, moved)) {
                return 0;
            }
        }
        if (rank > sizes[at])
            rank -= sizes[at++];
        path.nodes[path.leaf] = node;
        path.at[path.leaf] = at;
        node = inner(node)->children[at];
    }
    open_slot(node, path.at[path.leaf] = (int)rank);
    set_slot(node, (int)rank, key, entry);
    update_ancestors(&path, 1);
    tree->size++;
    return 1;
}

void tree_replace(Tree *tree, size_t rank, TreeEntry *entry)
{
    Path path;
    tree_seek(tree, rank, &path);
    path.nodes[path.leaf]->entries[path.at[path.leaf]] = entry;
    update_ancestors(&path, 0);
}

void tree_remove(Tree *tree, size_t rank)
{
    Path path;
    Node *root;
    tree_seek(tree, rank, &path);
    close_slot(path.nodes[path.leaf], path.at[path.leaf]);
    for (int level = path.leaf; level--;) {
        Node *parent = path.nodes[level];
        int at = path.at[level];
        if (!--inner(parent)->sizes[at]) {
            free_node(tree, inner(parent)->children[at]);
            close_slot(parent, at);
            continue;
        }
        copy_first_slot(parent, at);
        if (level == path.leaf - 1) {
            size_t size = level ? inner(path.nodes[level - 1])->sizes[path.at[level - 1]] : tree->size;
            if (size <= (size_t)(parent->count - 1) * SPARSE_MAX)
                refill_leaves(tree, parent);
        } else if (!merge_children(tree, parent, at - 1)) {
            (void)merge_children(tree, parent, at);
        }
    }
    tree->size--;
    while ((root = tree->root) && root->count <= root->is_inner) {
        tree->root = root->count ? inner(root)->children[0] : NULL;
        tree->height = root->count ? tree->height - 1 : 0;
        free_node(tree, root);
    }
}

uint32_t renumber_subtree(Node *node, uint32_t next)
{
    for (int i = 0; node && i < node->count; i++)
        if (node->is_inner) {
            next = renumber_subtree(inner(node)->children[i], next);
            copy_first_slot(node, i);
        } else {
            node->entries[i]->order = next++;
        }
    return next;
}

void free_subtree(Node *node)
{
    for (int i = 0; node && node->is_inner && i < node->count; i++)
        free_subtree(inner(node)->children[i]);
    data_free(node);
}
